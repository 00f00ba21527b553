"""Checks that the model which Atoll merges is the model that the loop trains.

A learner can follow the protocol perfectly and still be disconnected from its model. Its loss
falls, its pseudo-gradients are merged, and the run's model learns nothing. Three things must
hold, and a learner stops if it finds that one doesn't:

**Atoll reads the tensors that the loop trains.** Every trained parameter must be in the memory that
Atoll reads. This is checked by comparing addresses, when the learner joins and every
`COMPARE_EVERY` steps. A frozen parameter that begins to train only causes a warning.

**Merged weights survive the next step.** `InstallCheck` (`install_check.py`) follows a few values
after a merged fragment is written into the model. It also notices steps that change nothing.
`CopySearch` (`optimizers.py`) looks for copies of the weights in the optimizer's state, which a
schedule-free optimizer or Lookahead would write back.

**Copies of a parameter are equal** in all of the site's processes (`distributed/copy_check.py`).

This file also detects weights that were replaced after the last step, as when a script copies its
EMA into the model. That isn't training, so the learner calls `were_weights_replaced` before it
sends its last work.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain
from random import Random

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.zero import engine_of
from atoll.learner.errors import LearnerOverError
from atoll.learner.install_check import InstallCheck
from atoll.learner.optimizers import CopySearch, addresses_of, contains_any, parameters_of
from atoll.learner.site_model import SiteModel
from atoll.tensors.shards import is_sharded, local_shard

COMPARE_EVERY = 64
"""Steps between two comparisons of addresses. A large model has a thousand to compare."""
FROZEN_STEPS = 16
"""Steps between checks for unfrozen parameters. With LoRA there are hundreds to check."""
NUM_WATCHED, WATCHED_VALUES = 3, 64
"""How many tensors `note_weights` samples after every step, and about how many values of each."""
UNFROZEN = (
    "%s: parameters that were frozen when this site joined won't be merged, such as %s. Before "
    "joining, unfreeze everything you plan to train, and keep its learning rate at 0 until you "
    "want it to train"
)
log = logging.getLogger("atoll.learner")


class SpotChecks:
    """The checks for one process. The constructor raises ValueError if a trained parameter isn't
    among the merged tensors.

    `site` is the learner's name. `access.weights` has the pieces that Atoll merges.
    """

    def __init__(
        self, site: str, access: ModelAccess, model: SiteModel, optimizers: Sequence[Optimizer]
    ):
        self._site = site
        self._access = access
        self._modules = model.own.trained_modules
        self._frozen: Mapping[str, Tensor] = model.own.frozen
        """The parameters that were frozen when the learner joined, which aren't merged."""
        self._copy_check = model.copy_check
        self._step = 0

        # For comparing addresses.
        named = self._named_parameters()
        self._left_out = {
            name
            for name, parameter in named.items()
            if not parameter.requires_grad or "original_module." in name
        }
        """The parameters that aren't merged on purpose: frozen ones, and the unused originals that
        PEFT keeps beside its trained copies.
        """
        self._sharded = {name for name, parameter in named.items() if is_sharded(parameter)}
        merged = sorted(addresses_of(access.weights.tensors()))
        self._optimized = {
            f"parameter {number} of {type(optimizer).__name__}": parameter
            for optimizer in optimizers
            for number, parameter in enumerate(parameters_of(optimizer))
            if contains_any(parameter, merged)
        }
        """The optimizers' parameters that were in the merged memory when the learner joined. They
        have to stay there. The keys are descriptions, for error messages.
        """

        # For `were_weights_replaced`.
        # A slice is a range of values in one tensor. `access` lists this process's by fragment.
        slices = [
            slice_ for slice_ in chain.from_iterable(access.slices) if not slice_.is_statistic
        ]
        self._watched = Random(0).sample(slices, min(NUM_WATCHED, len(slices)))
        self._last_values: list[Tensor] = []
        """Samples of the watched parameters after the last step. Empty after a later install."""

        self._installs = InstallCheck(access, has_optimizer=bool(optimizers))
        self._copies = CopySearch(optimizers)
        name = self._find_unmerged()
        if name:
            raise ValueError(f"{name} is trained, but isn't among the tensors that would be merged")

    def optimizer_stepped(self, *_: object) -> None:
        """Record that an optimizer that was passed to `join` has stepped. This is a step hook."""
        self._installs.optimizer_stepped()

    def stepped(self) -> None:
        """Call this after each step, before any fragment is copied or installed. Raises if a check
        fails.
        """
        self._step += 1
        self._copies.stepped(self._step)
        self._copy_check.stepped(self._step)
        if self._step == 1:
            self._refuse_late_deepspeed()
        name = self._find_unmerged() if self._step % COMPARE_EVERY == 1 else ""
        if name:
            raise LearnerOverError(
                f"{name} is trained, but it isn't in the memory that Atoll merges, so its training "
                "would be lost. It was added or replaced after joining: finish loading, sharding "
                "and changing the model before you join. With params=, pass the parameters "
                "themselves, not their .data or a state_dict()"
            )
        self._installs.stepped(self._step)
        if self._step % FROZEN_STEPS == 1:
            self._warn_of_unfrozen()

    def _refuse_late_deepspeed(self) -> None:
        """Raise if a DeepSpeed engine manages the weights now, but didn't when the site joined."""
        # If the site has joined with DeepSpeed, its pieces aren't parameters of an engine.
        if engine_of(self._access.weights.tensors()):
            raise LearnerOverError(
                "DeepSpeed was set up after this site joined, and its own copy of the weights "
                "would overwrite every merge: join after deepspeed.initialize, or after prepare"
            )

    def _warn_of_unfrozen(self) -> None:
        unfrozen = [name for name, parameter in self._frozen.items() if parameter.requires_grad]
        if unfrozen:
            self._frozen = {}  # one warning is enough
            log.warning(UNFROZEN, self._site, " and ".join(unfrozen[:2]))

    def note_weights(self) -> None:
        """Remember a few weights for `were_weights_replaced`. Call this at the end of
        `Learner.step`.
        """
        self._copy_check.before_step(self._step + 1)
        # With JAX, for example, the tensors are copies of the trained ones. Only Atoll writes them.
        are_copies = self._access.refresh is not None
        if not are_copies:
            self._last_values = [values.clone() for values in self._watched_values()]

    def were_weights_replaced(self) -> bool:
        """Whether the weights have changed since `note_weights`, other than by a cast to another
        dtype. This waits for the GPU.
        """
        if not self._last_values:
            return False
        pairs = zip(self._last_values, self._watched_values(), strict=True)
        return not all(torch.equal(last.to(now), now) for last, now in pairs)

    def _watched_values(self) -> Iterator[Tensor]:
        """Evenly spaced values from each watched tensor, as views."""
        for slice_ in self._watched:
            values = self._access.weights.tensor(slice_.name, slice_.box)
            # `flatten` would copy a whole tensor that is stored in another order.
            stride = max(1, values.numel() // WATCHED_VALUES)
            yield values.as_strided((values.numel() // stride,), (stride,))

    @contextmanager
    def installing(self, fragment: int) -> Iterator[None]:
        """Wrap the code that writes a merged fragment into the model."""
        self._last_values = []  # Atoll's own change isn't a replacement of the weights
        with self._installs.installing(fragment, self._step):
            yield

    def _find_unmerged(self) -> str:
        """The name of a trained parameter whose memory Atoll doesn't read, if there is one."""
        trained: dict[str, Tensor] = {
            name: parameter
            for name, parameter in self._named_parameters().items()
            if parameter.requires_grad and name not in self._left_out
            # While FSDP has gathered a parameter, the model shows that temporary copy.
            if is_sharded(parameter) or name not in self._sharded
        }
        merged = sorted(addresses_of(self._access.weights.tensors()))
        for name, parameter in (trained | self._optimized).items():
            if local_shard(parameter).numel() and not contains_any(parameter, merged):
                return str(name)
        return ""

    def _named_parameters(self) -> dict[str, nn.Parameter]:
        return dict(pair for module in self._modules for pair in module.named_parameters())
