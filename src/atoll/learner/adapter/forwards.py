"""Hooks that observe a loop from outside: its optimizer's steps, and its model's forward passes."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from atoll.learner.adapter.inputs import Inputs, tensors_in
from atoll.learner.errors import LearnerOverError
from atoll.learner.patching import not_copied
from atoll.learner.runtime import LearnerRuntime

IN_A_GRAPH = (
    "optimizer.step() is being captured in a CUDA graph, whose replays Atoll can't see: use "
    "atoll.join, and call learner.step() after each replay"
)


def after_each_step(learner: LearnerRuntime, report_step: Callable[[], None]) -> None:
    """Call `report_step` whenever the learner's last optimizer has stepped, until it closes."""

    # Otherwise a compiled `optimizer.step` would compile Atoll too.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def stepped(optimizer: torch.optim.Optimizer, *_: object) -> None:
        if getattr(optimizer, "step_was_skipped", False):
            return
        uses_cuda = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        if uses_cuda and torch.cuda.is_current_stream_capturing():
            raise LearnerOverError(IN_A_GRAPH)
        report_step()

    learner.hooks.append(learner.optimizers[-1].register_step_post_hook(stepped))


class Forwards:
    """A forward hook that counts tokens, picks up the loss, and tells the syncer about long
    evaluations.
    """

    def __init__(self, learner: LearnerRuntime, inputs: Inputs):
        self._learner, self._inputs = learner, inputs
        self._lock = threading.Lock()
        """DataParallel calls the model in a thread for each GPU."""
        self._evaluation = ExitStack()
        """Holds the `learner.busy` block while an evaluation is announced. `close` ends it."""
        self._tokens = 0
        """Tokens trained on in this step."""
        self.loss: Tensor | None = None
        """The loss of the last micro-batch, if the model returns one."""

    def watch(self, model: nn.Module) -> None:
        """Watch this model until the learner closes."""
        self._learner.hooks.append(not_copied(model.register_forward_hook(self, with_kwargs=True)))

    def end_step(self) -> int:
        """Call this before reporting a step. Returns the step's tokens."""
        # End any announced evaluation, because merges leave out a site that is evaluating. A step
        # may be the only sign of training: PPO's rollouts call the model, but its training only
        # calls submodules.
        self._evaluation.close()
        tokens, self._tokens = self._tokens, 0
        return tokens

    # Otherwise torch.compile would recompile the model for every new count.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def __call__(self, model: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        self._learner.keep_alive()
        trains = torch.is_grad_enabled()
        if model.training and not trains:
            return  # part of a training step, as in a GAN
        with self._lock:
            if trains:
                self._evaluation.close()
                self._tokens += num_tokens((args, kwargs))
                self._inputs.see((args, kwargs))
                # Take the first scalar in the output for the loss.
                self.loss = next(
                    (tensor.detach() for tensor in tensors_in(output) if not tensor.dim()), None
                )
            elif self._learner.misses_steps:
                # The evaluation has lasted several steps' time, and isn't announced yet.
                self._evaluation.enter_context(self._learner.busy("evaluation"))


def num_tokens(batch: object) -> int:
    """A batch's token count: the size of its largest integer tensor, or else the batch size."""
    tensors = [tensor for tensor in tensors_in(batch) if tensor.dim()]
    integer_sizes = [tensor.numel() for tensor in tensors if not tensor.is_floating_point()]
    return max(integer_sizes or [len(tensor) for tensor in tensors], default=0)
