"""`attach`: turns a training loop into a learner, without calls inside the loop.

A torch hook detects each optimizer step, so gradient accumulation and steps skipped by a GradScaler
need no special handling. Another hook counts the tokens that go through the model. Tokens from a
skipped step count towards the next one. The loop doesn't check whether the run is over, so the
optimizer's hook ends it with an exception, `TrainingOver`.

Most of the work is done by `Site`, which the adapters for trainers use too. `attach` makes the
calls that such an adapter would make.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from atoll.common.protocol.invite import Invite
from atoll.core.job import Data, Job
from atoll.core.settings import Training
from atoll.learner.adapter.forwards import after_each_step
from atoll.learner.adapter.site import Site
from atoll.learner.dataloader.loaders import data_of
from atoll.learner.errors import JoinError, raise_training_over, short_traceback
from atoll.learner.learner import Learner
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions, with_same_data

SCRIPT_EXITS = (
    "the run is over, so the script exits here. To run the code after the loop too, use "
    "`with atoll.attach(...):`"
)
ACCUMULATION_IGNORED = (
    "this site has to step after every {} batches, and not {}, but the loop hasn't asked: write "
    "`with atoll.attach(...) as learner:`, and use learner.assignment.accumulation in the loop"
)
log = logging.getLogger("atoll.learner")


@short_traceback
def attach(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    *,
    loader: DataLoader[Any] | None = None,
    epochs: float = 0,
    steps: int = 0,
    accumulation: int = 1,
    training: Training = "supervised",
    steps_done: int = 0,
    invite: str | Path | Invite = "",
    name: str = "",
    tokenizer: Any = None,
    options: SiteOptions | None = None,
) -> Learner:
    """Turn the training loop that follows into a learner.

    Call it right before the loop, with the same model object that the loop calls. If you have
    several models, as in a GAN, pass them as one `nn.ModuleList`. If you have several optimizers,
    list them in the order in which they step.

    **Describe what the loop would do on one machine**, and Atoll divides that among the sites. Pass
    the training `loader`, the length in `epochs` or optimizer `steps`, and the gradient
    `accumulation`. The loop then has to use `learner.assignment.accumulation` instead of its own
    value. If you give no length, start the run with `--steps`. With `training="reinforcement"`, the
    batch size and the learning rate stay unchanged. If you have loaded a checkpoint, pass its
    number of optimizer steps as `steps_done`.

    `tokenizer` is included when the model is exported. For the other arguments, see `join`.

    Use it in a `with` block. When the run is over, the block ends, and the script continues after
    it. Without `with`, the script exits with code 0 at that point, unless it catches
    `KeyboardInterrupt`. If the loop ends before the run does, the learner sends its remaining work
    when the block ends.

    If the model doesn't return its loss, report it with `learner.show(loss=loss)`.
    """
    site = _AttachedSite(invite, name, with_same_data(options or SiteOptions(), [model]))
    data = Data() if loader is None else data_of(loader)
    job = Job(data, accumulation=accumulation, steps=steps, epochs=epochs, training=training)
    has_job = job != Job()  # if the caller has described nothing, there is nothing to divide
    if has_job:
        site.assign(job)  # sets `site.assignment`, this site's part of the job
    learner = site.join(model, optimizer, steps_done=steps_done, tokenizer=tokenizer)
    runtime = site.runtime
    if loader is not None:
        site.share(loader)  # from now on, it yields only this site's samples
    # Count the tokens in each forward pass. A container is never called, only its modules are.
    is_container = isinstance(model, nn.ModuleList | nn.ModuleDict)
    called_modules = list(model.children()) if is_container else [model]
    for module in called_modules:
        site.watch(module)
    is_accumulation_lowered = has_job and site.assignment.accumulation < accumulation

    @short_traceback
    def report_step() -> None:
        # A loop that has never read `learner.assignment` must still be using its own accumulation.
        if is_accumulation_lowered and not runtime.has_read_assignment:
            raise JoinError(ACCUMULATION_IGNORED.format(site.assignment.accumulation, accumulation))
        may_continue = site.step()
        if not may_continue:
            if not runtime.is_in_with_block:  # the block would catch the exception
                log.warning(SCRIPT_EXITS)
            raise_training_over()

    after_each_step(runtime, report_step)
    return learner


class _AttachedSite(Site):
    """A `Site` that gives `attach` the learner's internals, and never exits the process itself."""

    @property
    def runtime(self) -> LearnerRuntime:
        """The internals of the joined learner."""
        return self._runtime

    def _exit_if_stopped_early(self) -> None:
        """Do nothing. Here `Site` exits a supervised process that is told to stop before the run's
        end. With `attach`, the script's code after the `with` block decides what to save.
        """
