"""Keeps Atoll's observations of a script from breaking it. What can't be observed is unknown."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import torch

log = logging.getLogger("atoll.learner")


class Observing:
    """A `with` block that only observes the script. If it raises, the rest of it is skipped."""

    def __init__(self, what: str) -> None:
        self._what = what

    def __enter__(self) -> None:
        pass

    def __exit__(self, _: object, error: BaseException | None, __: object) -> bool:
        if isinstance(error, Exception):  # a script's objects can raise anything
            log.debug("can't observe %s", self._what, exc_info=error)
        return isinstance(error, Exception)


def module_hook(observe: Callable[..., None], may_break_graph: bool = True) -> Callable[..., None]:
    """Make a forward hook that is safe under `torch.compile`.

    `observe` is never compiled. Inside a compiled function it needs a graph break, so it is left
    out if the script forbids those with `fullgraph=True`, or if not `may_break_graph`.
    """
    uncompiled = torch.compiler.disable(observe)  # type: ignore[no-untyped-call]
    forbids_breaks = torch.compiler.assume_constant_result(_forbids_graph_breaks)  # type: ignore[no-untyped-call]

    def hook(*args: Any) -> None:
        if not torch.compiler.is_compiling() or (may_break_graph and not forbids_breaks()):
            uncompiled(*args)

    with Observing("a compiled model"):
        from torch._dynamo.eval_frame import skip_code

        skip_code(hook.__code__)  # `torch.compile(model)` would compile the hook on its own
    return hook


def _forbids_graph_breaks() -> bool:
    """Whether the function that is being compiled has to be one graph. True if that is unknown."""
    with Observing("the compiler's settings"):
        from torch._dynamo.symbolic_convert import InstructionTranslator

        tracer = InstructionTranslator.current_tx()
        return bool(tracer.one_graph or getattr(tracer, "error_on_graph_break", False))
    return True
