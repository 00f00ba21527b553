"""Evaluates simple expressions from a running script's source, avoiding side effects.

`script_loop.py` uses this to find out what a loop iterates over. Names are looked up in the stack
frame of the function that contains the loop:

    for epoch in range(1, args.epochs + 1)     range(1, 15), if `args.epochs` is 14
    for i, batch in enumerate(tqdm(loader))    the object `loader`
    for batch in make_batches()                unknown
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable
from types import FrameType
from typing import Any

SAME_LENGTH = ("enumerate", "tqdm", "track")
"""Functions that yield as many items as their first argument has."""
RANGES = ("range", "trange")
SAFE_FUNCTIONS: dict[str, Callable[[Any], int]] = {"int": int, "len": len}
"""The only functions that are called again to evaluate a loop's length."""
OPERATORS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.FloorDiv: operator.floordiv,
}

EVALUATION_ERRORS = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError)
"""What `value_of` may raise."""


def called_name(call: ast.Call) -> str:
    """The last part of the called function's name: "step" for `self.optimizer.step()`."""
    return ast.unparse(call.func).rpartition(".")[2]


def collection_of(loop: ast.AST, frame: FrameType) -> object:
    """What a loop iterates over. None if that can't be evaluated without side effects."""
    if not isinstance(loop, ast.For):
        return None
    if _names_in(loop.target) & _names_in(loop.iter):
        return None  # as in `for epoch in range(epoch)`: the name has another value by now
    source = loop.iter
    while isinstance(source, ast.Call) and called_name(source) in SAME_LENGTH and source.args:
        source = source.args[0]
    try:
        if not (isinstance(source, ast.Call) and called_name(source) in RANGES):
            return value_of(source, frame)
        limits = [value_of(limit, frame) for limit in source.args]
        if len(limits) > 1 and not isinstance(source.args[0], ast.Constant):
            # As in `range(start_epoch, epochs)`: resuming a checkpoint mustn't shorten the run.
            limits[0] = 0
        return range(*limits)
    except EVALUATION_ERRORS:
        return None


def _names_in(node: ast.AST) -> set[str]:
    return {name.id for name in ast.walk(node) if isinstance(name, ast.Name)}


def value_of(expression: ast.expr, frame: FrameType) -> Any:
    """Evaluate a simple expression, such as `args.epochs + 1`. Raises ValueError for any other."""
    match expression:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return frame.f_locals[name] if name in frame.f_locals else frame.f_globals[name]
        case ast.Attribute(owner, name):
            return getattr(value_of(owner, frame), name)
        case ast.Subscript(owner, key):
            return value_of(owner, frame)[value_of(key, frame)]
        case ast.List(items) | ast.Tuple(items):
            return [value_of(item, frame) for item in items]
        case ast.BinOp(left, sign, right) if type(sign) in OPERATORS:
            return OPERATORS[type(sign)](value_of(left, frame), value_of(right, frame))
        case ast.Call(ast.Name(name), [argument], []) if name in SAFE_FUNCTIONS:
            return SAFE_FUNCTIONS[name](value_of(argument, frame))
    raise ValueError(expression)
