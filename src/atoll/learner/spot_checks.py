"""Checks that the model which Atoll merges is the model that the loop trains.

A learner can follow the protocol perfectly and still be disconnected from its model. Its loss
falls, its pseudo-gradients are merged, and the run's model learns nothing. Two things must hold,
and a learner stops if it finds that one doesn't:

**Atoll reads the tensors that the loop trains.** Every trained parameter must be in the memory that
Atoll reads. This is checked by comparing addresses, when the learner joins and every
`COMPARE_EVERY` steps. The values that Atoll reads must also change, or the site sends only zeros. A
frozen parameter that begins to train only causes a warning.

**Merged weights survive the next step.** An *install* writes a merged fragment into the model. Now
and then we follow a few values through an install and the two steps after it. Each value casts a
*vote* on whether it was overwritten. Suppose that an install moves a value from 1.00 to 1.50, and
that the second step, an ordinary one, moves it by 0.01:

    after the first step    1.49    it survived
                            1.01    it was overwritten, from a copy that the install didn't reach
                            1.00    if it also stays there, it is clipped or pruned: no vote

A value only votes if the install moved it much further than a step does. Otherwise normal training
could have moved it back. None of this waits for a GPU: the votes are read at a later step. This
check misses a copy that is written back only partly or occasionally, as by a schedule-free
optimizer or Lookahead. `CopySearch` (`optimizers.py`) finds those in the optimizer's state.

This file also detects weights that were replaced after the last step, as when a script copies its
EMA into the model. That isn't training, so the learner calls `were_weights_replaced` before it
sends its last work.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.distributed.division import Slice
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.zero import ZeroWeights, engine_of
from atoll.learner.errors import LearnerOverError
from atoll.learner.optimizers import CopySearch, addresses_of, parameters_of
from atoll.tensors.describe import is_sharded, local_shard

COMPARE_EVERY = 64
"""Steps between two comparisons of addresses. A large model has a thousand to compare."""
FROZEN_STEPS = 16
"""Steps between checks for unfrozen parameters. With LoRA there are hundreds to check."""
REST_STEPS = 16
"""Steps to wait before following another install, unless the last one was overwritten."""
NUM_PIECES, VALUES_PER_PIECE = 4, 1024
"""How many slices of tensors are followed through an install, and about how many values of each."""
NUM_WATCHED, WATCHED_VALUES = 3, 64
"""How many tensors `note_weights` samples after every step, and about how many values of each."""
FAR = 3.0
"""A value votes if the install moved it this many times as far as a step does."""
MIN_VOTES, OVERWRITTEN_SHARE = 8, 0.8
"""A tensor counts as overwritten if this share of its votes say so."""
STRIKES = 3
"""The learner stops when a tensor was overwritten this many times in a row."""
IDLE_CHECKS = 8
"""The model counts as untrained if no value changed in this many checks in a row."""
UNFROZEN = (
    "%s: parameters that were frozen when this site joined won't be merged, such as %s. Before "
    "joining, unfreeze everything you plan to train, and keep its learning rate at 0 until you "
    "want it to train"
)
log = logging.getLogger("atoll.learner")


@dataclass(slots=True)
class _Followed:
    """Values sampled from some slices of a fragment: before an install, after it, and a step
    later.
    """

    fragment: int
    pieces: Sequence[Slice]
    before: list[Tensor]
    installed: list[Tensor]
    stepped: list[Tensor]
    """The values after the first step. Empty until then."""
    start: list[Tensor]
    """The values before the second step. They equal `stepped`, unless there was another install."""


class SpotChecks:
    """The checks for one process. The constructor raises ValueError if a trained parameter isn't
    among the merged tensors.

    `site` is the learner's name. `model` is None if the script has chosen the tensors to merge
    itself. `frozen` has the parameters that were frozen when the learner joined, which aren't
    merged.
    """

    def __init__(
        self,
        site: str,
        access: ModelAccess,
        model: nn.Module | None,
        optimizers: Sequence[Optimizer],
        frozen: Mapping[str, Tensor],
    ):
        self._site, self._access, self._model, self._frozen = site, access, model, frozen
        named = {} if model is None else dict(model.named_parameters())
        self._left_out = {  # on purpose: see `tensors/describe.py`
            name
            for name, parameter in named.items()
            if not parameter.requires_grad or "original_module." in name
        }
        self._sharded = {name for name, parameter in named.items() if is_sharded(parameter)}
        merged = addresses_of(access.tensors.values())
        self._optimized = {
            f"parameter {number} of {type(optimizer).__name__}": parameter
            for optimizer in optimizers
            for number, parameter in enumerate(parameters_of(optimizer))
            if local_shard(parameter).data_ptr() in merged
        }
        self._step = self._follow_from_step = self._num_followed = self._num_idle = 0
        self._is_optimizer_idle = self._has_optimizer = bool(optimizers)
        self._followed: _Followed | None = None
        pieces = [piece for own in access.slices for piece in own if not piece.span.piece.is_buffer]
        self._watched = Random(0).sample(pieces, min(NUM_WATCHED, len(pieces)))
        self._last_values: list[Tensor] = []
        self._copies = CopySearch(optimizers)
        self._votes = DeviceScalars()
        self._strikes = Counter[str]()
        name = self._find_unmerged()
        if name:
            raise ValueError(f"{name} is trained, but isn't among the tensors that would be merged")

    def optimizer_stepped(self, *_: object) -> None:
        """Record that an optimizer that was passed to `join` has stepped. This is a step hook."""
        self._is_optimizer_idle = False

    def stepped(self) -> None:
        """Call this after each step, before any fragment is copied or installed. Raises if a check
        fails.
        """
        self._step += 1
        self._copies.stepped(self._step)
        weights = self._access.tensors
        if self._step == 1 and not isinstance(weights, ZeroWeights) and engine_of(weights.values()):
            raise LearnerOverError(
                "DeepSpeed was set up after this site joined, and its own copy of the weights "
                "would overwrite every merge: join after deepspeed.initialize, or after prepare"
            )
        name = self._find_unmerged() if self._step % COMPARE_EVERY == 1 else ""
        if name:
            raise LearnerOverError(
                f"{name} is trained, but it isn't in the memory that Atoll merges, so its training "
                "would be lost. It was added or replaced after joining: finish loading, sharding "
                "and changing the model before you join. With params=, pass the parameters "
                "themselves, not their .data or a state_dict()"
            )
        self._sample_after_step()
        for votes in self._votes.take():
            self._check_overwritten(votes)
            self._check_idle(votes)
        if self._step % FROZEN_STEPS == 1:
            self._warn_of_unfrozen()

    def _sample_after_step(self) -> None:
        """Sample the followed values, if any. After the second step, count the votes."""
        followed = self._followed
        if followed is not None:
            if self._access.refresh is not None:
                self._access.refresh(self._access.names_in([followed.fragment]))
            now = self._sample(followed.pieces)
            if followed.stepped:
                self._votes.give(_count_votes(followed, now))
                self._followed, self._follow_from_step = None, self._step + REST_STEPS
            else:
                followed.stepped = followed.start = now

    def _warn_of_unfrozen(self) -> None:
        unfrozen = [name for name, parameter in self._frozen.items() if parameter.requires_grad]
        if unfrozen:
            self._frozen = {}  # one warning is enough
            log.warning(UNFROZEN, self._site, " and ".join(unfrozen[:2]))

    def note_weights(self) -> None:
        """Remember a few weights for `were_weights_replaced`. Call this at the end of
        `Learner.step`.
        """
        if self._access.refresh is None:  # otherwise they are copies, which only Atoll writes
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
        for piece in self._watched:
            values = self._access.tensors[piece.name].detach()
            # `flatten` would copy a whole tensor that is stored in another order.
            stride = max(1, values.numel() // WATCHED_VALUES)
            yield values.as_strided((values.numel() // stride,), (stride,))

    @contextmanager
    def installing(self, fragment: int) -> Iterator[None]:
        """Follow the install inside this block, if it is time to check one."""
        followed, self._last_values = self._followed, []
        if followed is None and self._step >= self._follow_from_step:
            pieces = self._choose_pieces(fragment)
            if pieces:
                followed = _Followed(fragment, pieces, self._sample(pieces), [], [], [])
        yield
        if followed is not None and followed.fragment == fragment:
            self._followed, followed.start = followed, self._sample(followed.pieces)
            if not followed.stepped:
                followed.installed = followed.start

    def _find_unmerged(self) -> str:
        """The name of a trained parameter whose memory Atoll doesn't read, if there is one."""
        named = {} if self._model is None else dict(self._model.named_parameters())
        trained: dict[str, Tensor] = {
            name: parameter
            for name, parameter in named.items()
            if parameter.requires_grad and name not in self._left_out
            # While FSDP has gathered a parameter, the model shows that temporary copy.
            if is_sharded(parameter) or name not in self._sharded
        }
        merged = addresses_of(self._access.tensors.values())
        for name, parameter in (trained | self._optimized).items():
            part = local_shard(parameter)
            if part.numel() and part.data_ptr() not in merged:
                return str(name)
        return ""

    def _choose_pieces(self, fragment: int) -> list[Slice]:
        """Choose which slices of a fragment's parameters to follow: suspects first, or else random
        ones.
        """
        pieces = [
            piece for piece in self._access.slices[fragment] if not piece.span.piece.is_buffer
        ]
        # Stay with a suspect until it is cleared.
        suspects = [piece for piece in pieces if self._strikes[piece.name]]
        self._num_followed += 1
        if suspects:
            return suspects[:NUM_PIECES]
        return Random(self._num_followed).sample(pieces, min(NUM_PIECES, len(pieces)))

    @torch.no_grad()
    def _sample(self, pieces: Sequence[Slice]) -> list[Tensor]:
        samples = []
        for piece in pieces:
            values = self._access.tensors[piece.name].flatten()[piece.start : piece.stop]
            stride = len(values) // VALUES_PER_PIECE | 1  # odd, so that it visits every column
            samples.append(values[::stride].to(self._access.device, torch.float32, copy=True))
        return samples

    def _check_overwritten(self, votes: Mapping[str, float]) -> None:
        """Count a strike for each tensor whose install was overwritten. Raises at `STRIKES`."""
        for name in [key.removesuffix(" votes") for key in votes if key.endswith(" votes")]:
            num_votes = votes[f"{name} votes"]
            if num_votes < MIN_VOTES:
                continue
            if votes[f"{name} overwritten"] < OVERWRITTEN_SHARE * num_votes:
                del self._strikes[name]
                continue
            self._strikes[name] += 1
            self._follow_from_step = 0
            if self._strikes[name] >= STRIKES:
                raise LearnerOverError(
                    f"{name} returned to its old values right after each of {STRIKES} merges, so "
                    "this site undoes the other sites' training. Something writes its own copy "
                    "of the weights into the model, such as an optimizer with fp32 master weights. "
                    "Train the model's own parameters, or pass the copies as params=. "
                    "With JAX, continue with the parameters that step() returns"
                )

    def _check_idle(self, votes: Mapping[str, float]) -> None:
        """Warn or raise if the steps have changed no value in `IDLE_CHECKS` checks in a row."""
        if any(count for key, count in votes.items() if key.endswith(" changed")):
            self._num_idle, self._is_optimizer_idle = 0, self._has_optimizer
            return
        self._num_idle += 1
        if self._num_idle == IDLE_CHECKS:
            what = "the steps don't seem to change the model, so this site sends no training"
            if self._is_optimizer_idle:
                raise LearnerOverError(
                    f"{what}. The optimizer that it joined with isn't taking steps: join with the "
                    "model and the optimizer that the loop trains"
                )
            # This may be harmless: the learning rate is 0, there are no rewards yet, or only a few
            # rows of an embedding are trained.
            log.warning("%s. Is the learning rate 0, or does the loop train a copy?", what)


def _count_votes(followed: _Followed, now: Sequence[Tensor]) -> dict[str, Tensor]:
    """For each tensor, count the values that vote, the votes for "overwritten", and the values that
    the two steps changed. The module's docstring explains the votes.
    """
    counts = {}
    samples = (followed.before, followed.installed, followed.stepped, followed.start, now)
    for piece, before, installed, stepped, start, end in zip(
        followed.pieces, *samples, strict=True
    ):
        step = (end - start).abs()
        from_old, from_new = (stepped - before).abs(), (stepped - installed).abs()
        usual = step.maximum(step.square().mean().sqrt()).maximum(from_old.minimum(from_new))
        votes = ((installed - before).abs() > FAR * usual) & (from_old + step > 0)
        counts[f"{piece.name} votes"] = votes.sum()
        counts[f"{piece.name} overwritten"] = (votes & (from_old < from_new)).sum()
        counts[f"{piece.name} changed"] = (from_new + step).count_nonzero()
    return counts
