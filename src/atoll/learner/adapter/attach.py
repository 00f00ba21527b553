"""`attach`: turns a training loop into a learner, without calls inside the loop.

A torch hook detects each optimizer step, so gradient accumulation and steps skipped by a GradScaler
need no special handling. Another hook counts the tokens that go through the model. Tokens from a
skipped step count towards the next one. The loop doesn't check whether the run is over, so the
optimizer's hook ends it with an exception, `TrainingOver`.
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
from atoll.learner.errors import JoinError, TrainingOver, short_traceback
from atoll.learner.learner import Learner
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions

LAST_LINE = (
    "the run is over, so the script exits here. To run the code after the loop too, use "
    "`with atoll.attach(...):`"
)
NOT_DIVIDED = (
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
    site = _AttachedSite(invite, name, options)
    data = Data() if loader is None else data_of(loader)
    job = Job(data, accumulation=accumulation, steps=steps, epochs=epochs, training=training)
    is_described = job != Job()  # otherwise there is nothing to divide
    if is_described:
        site.assign(job)
    learner = site.join(model, optimizer, steps_done=steps_done, tokenizer=tokenizer)
    runtime = site.runtime
    if loader is not None:
        site.share(loader)
    is_list = isinstance(model, nn.ModuleList | nn.ModuleDict)  # only its modules are called
    for module in list(model.children()) if is_list else [model]:
        site.watch(module)
    is_divided = is_described and site.assignment.accumulation < accumulation

    @short_traceback
    def report_step() -> None:
        if is_divided and not runtime.has_read_assignment:
            raise JoinError(NOT_DIVIDED.format(site.assignment.accumulation, accumulation))
        if not site.step():
            if not runtime.is_in_block:
                log.warning(LAST_LINE)
            raise TrainingOver

    after_each_step(runtime, report_step)
    return learner


class _AttachedSite(Site):
    """The `Site` behind `attach`."""

    @property
    def runtime(self) -> LearnerRuntime:
        """The internals of the joined learner."""
        return self._runtime

    def _leave_if_told(self) -> None:
        """Don't exit the process: the script's code after the `with` block decides what to save."""
