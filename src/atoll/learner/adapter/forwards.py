"""Hooks that observe a loop from outside: its optimizer's steps, and its model's forward passes."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from atoll.learner.adapter.inputs import Inputs, data_in, tensors_in
from atoll.learner.observing import Observing, module_hook
from atoll.learner.patching import not_copied
from atoll.learner.runtime import LearnerRuntime


def after_each_step(learner: LearnerRuntime, report_step: Callable[[], None]) -> None:
    """Call `report_step` whenever the learner's last optimizer has stepped, until it closes."""

    # Otherwise a compiled `optimizer.step` would compile Atoll too.
    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def stepped(optimizer: torch.optim.Optimizer, *_: object) -> None:
        if not getattr(optimizer, "step_was_skipped", False):
            report_step()

    learner.hooks.append(learner.optimizers[-1].register_step_post_hook(stepped))


class Forwards:
    """Forward hooks that count tokens, pick up the loss, and tell the syncer about long
    evaluations.

    Some scripts never call their model, but only its methods or its parts. After a step without
    any input, all layers are hooked, until one of them gets data. That layer is then watched.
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
        self._models: list[nn.Module] = []
        self._has_seen_input = False
        self._layer_hooks: list[RemovableHandle] = []
        """The hooks on all layers, during the search for the first one that gets data."""
        self._first_layer: nn.Module | None = None

    @property
    def is_watching(self) -> bool:
        """Whether `watch` was called."""
        return bool(self._models)

    def watch(self, model: nn.Module) -> None:
        """Watch this model until the learner closes."""
        self._models.append(model)
        self._hook(model, number=len(self._models) - 1)

    def _hook(self, module: nn.Module, number: int, may_break_graph: bool = True) -> None:
        with Observing("a module"):  # a TorchScript module takes no hooks
            observe = partial(self._after_forward, number, _argument_names(module))
            hook = module_hook(observe, may_break_graph)
            handle = module.register_forward_hook(hook, with_kwargs=True)
            self._learner.hooks.append(not_copied(handle))

    def end_step(self, was_watched: bool) -> int:
        """Call this before reporting a step. Returns the step's tokens. `was_watched` is False if
        the hooks were only added during this step.
        """
        # End any announced evaluation, because merges leave out a site that is evaluating. A step
        # may be the only sign of training: PPO's rollouts call the model, but its training only
        # calls submodules.
        self._evaluation.close()
        if was_watched:
            self._search_first_layer()
        tokens, self._tokens = self._tokens, 0
        return tokens

    def _search_first_layer(self) -> None:
        """Begin the search after a step without input, and end it once there was some."""
        if self._layer_hooks and (self._has_seen_input or self._first_layer is not None):
            while self._layer_hooks:
                self._layer_hooks.pop().remove()
            if self._first_layer is not None and not self._has_seen_input:
                self._hook(self._first_layer, number=0, may_break_graph=False)
            self._has_seen_input = True
        elif not (self._has_seen_input or self._layer_hooks):
            hook = module_hook(self._before_layer, may_break_graph=False)
            for layer in (layer for model in self._models for layer in model.modules()):
                with Observing("a layer"):
                    handle = not_copied(layer.register_forward_pre_hook(hook, with_kwargs=True))
                    self._layer_hooks.append(handle)
                    self._learner.hooks.append(handle)

    def _before_layer(self, layer: nn.Module, args: Any, kwargs: Any) -> None:
        if self._first_layer is None and torch.is_grad_enabled():
            with Observing("a layer's inputs"):
                # Time steps and positions often have only one dimension.
                if any(tensor.dim() > 1 for tensor in data_in((args, kwargs)).values()):
                    self._first_layer = layer

    def _after_forward(
        self, number: int, names: list[str], model: nn.Module, args: Any, kwargs: Any, output: Any
    ) -> None:
        self._learner.keep_alive()
        trains = torch.is_grad_enabled()
        if model.training and not trains:
            return  # part of a training step, as in a GAN
        with self._lock:
            if trains:
                self._evaluation.close()
                self._has_seen_input = True
                batch = dict(zip(names, args, strict=False)) | {"": args[len(names) :]} | kwargs
                self._tokens += num_tokens(batch)
                self._inputs.see(batch, number)
                with Observing("the model's output"):  # take its first scalar for the loss
                    scalars = (each.detach() for each in tensors_in(output) if not each.dim())
                    self.loss = next(scalars, None)
            elif self._learner.misses_steps:
                # The evaluation has lasted several steps' time, and isn't announced yet.
                self._evaluation.enter_context(self._learner.busy("evaluation"))


def _argument_names(module: nn.Module) -> list[str]:
    """The names of the positional arguments of a module's `forward`."""
    parameters = inspect.signature(module.forward).parameters.values()
    return [each.name for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]


def num_tokens(batch: object) -> int:
    """A batch's token count: the size of its largest integer tensor, or else the batch size."""
    with Observing("a batch's size"):
        tensors = [tensor for tensor in tensors_in(batch) if tensor.dim()]
        integer_sizes = [tensor.numel() for tensor in tensors if not tensor.is_floating_point()]
        return max(integer_sizes or [len(tensor) for tensor in tensors], default=0)
    return 0
