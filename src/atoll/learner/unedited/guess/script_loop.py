"""Finds a script's training loop in its source code, starting from the stack at an optimizer step.

This answers two questions about a script that doesn't call Atoll: how many steps will the loop take
(`loop.py`), and has the loop ended (`../last_lines.py`)?

    for epoch in range(1, args.epochs + 1):     14 epochs
        train(model, loader)                    └ for batch in loader: 938 steps each
        test(model)                             in epoch 14, training has ended here
    torch.save(model.state_dict(), "net.pt")    and here

The number of steps is the product of the lengths of all loops around the step. It is unknown if any
of these lengths is, and too high if a loop exits early. So it is only an estimate, for showing the
run's progress.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cache, lru_cache
from traceback import walk_stack, walk_tb
from types import CodeType, FrameType
from typing import NamedTuple

from atoll.learner.dataloader.loaders import length_of
from atoll.learner.unedited.guess.expressions import (
    EVALUATION_ERRORS,
    called_name,
    collection_of,
    value_of,
)
from atoll.learner.unedited.guess.share_line import where_to_share

LOOPS = (
    ast.For,
    ast.AsyncFor,
    ast.While,
    ast.ListComp,
    ast.SetComp,
    ast.DictComp,
    ast.GeneratorExp,
)
NOT_THE_SCRIPT = ("atoll", "torch", "fire", "hydra", "runpy")
"""Packages whose stack frames are ignored, because their loops go over hooks or arguments."""

_Location = tuple[FrameType, int]
"""A function's stack frame, and the number of the line that it is executing."""


class _LineContext(NamedTuple):
    """What the source code says about the line that a function is executing."""

    loops: tuple[ast.stmt | ast.expr, ...]
    """The function's loops around the line, outermost first."""
    calls: tuple[ast.Call, ...]
    """All calls anywhere in the function."""


@dataclass(frozen=True)
class ScriptLoop:
    """The nested loops around an optimizer step, as `read_loop` has found them."""

    loops: frozenset[ast.AST]
    """The loops around the step, in all functions that were on the stack."""
    training_functions: frozenset[str]
    """The names of the functions that were on the stack at the step, and `step` itself."""
    num_iterations: int | None
    """How often the innermost loop's body runs in total; None if that is unknown."""
    lines: Mapping[CodeType, int]
    """The line that each function on the stack was executing at the step."""
    may_end_with_data: bool
    """Whether one of the loops is a `for` over something of unknown length, such as a stream."""
    share_advice: str
    """Where the script could call `atoll.share`; empty if its source doesn't show that."""

    @property
    def has_ended(self) -> bool:
        """Whether the calling thread is past the loop's last step, with no training call ahead."""
        return self._has_ended_at(walk_stack(inspect.currentframe()))

    def had_ended_at(self, error: BaseException) -> bool:
        """Whether the loop had ended at the place where `error` was raised."""
        return self._has_ended_at(walk_tb(error.__traceback__))

    def _has_ended_at(self, locations: Iterable[_Location]) -> bool:
        return not any(self._may_train_again(*location) for location in _in_script(locations))

    def _may_train_again(self, frame: FrameType, line_number: int) -> bool:
        """Whether a function that is at line `line_number` may still lead to an optimizer step.

        In the module's example, at `test(model)`: in epoch 13, the loop over epochs continues, so
        yes. In epoch 14, it doesn't, and no call to `train` or `step` follows, so no.
        """
        context = _context_at(frame.f_code, line_number)
        if context is None:
            return True  # without the source, we can't rule it out
        continuing = [loop for loop in context.loops if not _is_in_last_iteration(loop, frame)]
        # First case: we are still inside one of the training loops. Its last iteration only counts
        # if the line that trains is still ahead.
        is_below_step = line_number > self.lines.get(frame.f_code, 0)
        loops_with_step_ahead = continuing if is_below_step else context.loops
        if not self.loops.isdisjoint(loops_with_step_ahead):
            return True
        # Second case: a training function is called again, as for a second phase of training. If a
        # loop around this line continues, all of its body is still ahead.
        first_line_ahead = continuing[0].lineno if continuing else line_number + 1
        return any(
            called_name(call) in self.training_functions and _may_train(call, frame)
            for call in context.calls
            if call.lineno >= first_line_ahead
        )


def read_loop() -> ScriptLoop | None:
    """The loop that the calling thread is in. None if there is none, or some source is missing."""
    locations = _in_script(walk_stack(inspect.currentframe()))
    loops: list[ast.AST] = []
    collections: list[object] = []
    share_advice = ""
    training_functions = frozenset(["step", *(frame.f_code.co_name for frame, _ in locations)])
    for frame, line_number in reversed(locations):
        context = _context_at(frame.f_code, line_number)
        if context is None:
            return None
        loops += context.loops
        collections += [collection_of(loop, frame) for loop in context.loops]
        for loop in context.loops:  # the innermost that trains, and doesn't only step optimizers
            called = {called_name(node) for node in ast.walk(loop) if isinstance(node, ast.Call)}
            if called & (training_functions - {"step"} | {"backward"}):
                share_advice = where_to_share(loop, frame)
    if not loops:
        return None
    num_iterations = math.prod(map(length_of, collections))  # 0 if any length is unknown
    lines = {frame.f_code: line_number for frame, line_number in locations}
    may_end_with_data = any(
        isinstance(loop, ast.For) and not length_of(collection)
        for loop, collection in zip(loops, collections, strict=True)
    )
    return ScriptLoop(
        frozenset(loops),
        training_functions,
        num_iterations or None,
        lines,
        may_end_with_data,
        share_advice,
    )


def _in_script(locations: Iterable[_Location]) -> list[_Location]:
    return [(frame, line_number) for frame, line_number in locations if _is_script(frame)]


def _is_script(frame: FrameType) -> bool:
    return frame.f_globals.get("__name__", "").partition(".")[0] not in NOT_THE_SCRIPT


@cache
def _nodes_in(file: str) -> list[ast.stmt | ast.expr]:
    """The loops and calls in a file, outer ones first. Loops are compared by identity."""
    try:
        tree = ast.parse("".join(linecache.getlines(file)))
    except SyntaxError:  # the file has been edited since it was loaded
        return []
    return [node for node in ast.walk(tree) if isinstance(node, (*LOOPS, ast.Call))]


@lru_cache(maxsize=1024)
def _context_at(code: CodeType, line_number: int) -> _LineContext | None:
    """Look up line `line_number` of a function in its source. None if the source can't be read."""
    in_file = _nodes_in(code.co_filename)
    if not in_file:
        return None
    own_lines = {line for _, _, line in code.co_lines()}  # without the functions defined inside
    nodes = [node for node in in_file if node.lineno in own_lines]
    loops = [
        node
        for node in nodes
        if isinstance(node, LOOPS) and node.lineno <= line_number <= (node.end_lineno or 0)
    ]
    return _LineContext(tuple(loops), tuple(node for node in nodes if isinstance(node, ast.Call)))


def _is_in_last_iteration(loop: ast.AST, frame: FrameType) -> bool:
    """Whether a loop is known to be in its last iteration. This needs a `range` with step 1."""
    values = collection_of(loop, frame)
    match loop:
        case ast.For(ast.Name(name)) if isinstance(values, range) and values.step == 1:
            value = frame.f_locals.get(name, frame.f_globals.get(name))
            return type(value) is int and value == values.stop - 1
    return False


def _may_train(call: ast.Call, frame: FrameType) -> bool:
    """Whether a call with the name of a training function may really train. `model.train()` and
    `scheduler.step()` don't.
    """
    if not isinstance(call.func, ast.Attribute):
        return True
    try:
        owner = value_of(call.func.value, frame)
    except EVALUATION_ERRORS:
        return True
    if call.func.attr == "train":
        # `nn.Module.train(mode)` only switches the mode. A trainer's `train` has no such argument.
        code = getattr(getattr(owner, "train", None), "__code__", None)
        return "mode" not in getattr(code, "co_varnames", ())
    is_schedule = any("Scheduler" in kind.__name__ for kind in type(owner).__mro__)
    # The owner is None in `if scheduler: scheduler.step()`, if the script has no scheduler.
    return owner is not None and not is_schedule
