"""Finds the line at which a loop takes its batches, to tell the user where `atoll.share` goes.

the loop has                             the advice is
x, y = next(batches)                     add `batches = atoll.share(batches)`
for x, y in make_batches():              write `for x, y in atoll.share(make_batches()):`
for i in range(0, len(data), size):      the same, around the range
for step in range(1000):                 none, because that only counts the steps
"""

from __future__ import annotations

import ast
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePath
from types import FrameType

from atoll.core.placeholder_advice import step_counts
from atoll.learner.adapter.command_advice import command_words
from atoll.learner.unedited.guess.expressions import (
    EVALUATION_ERRORS,
    RANGES,
    SAME_LENGTH,
    called_name,
    collection_of,
    value_of,
)

LONGEST_CODE = 100


def where_to_share(loop: ast.AST, frame: FrameType) -> str:
    """Advice for this loop, which is running in `frame`. Empty if it reads no iterator."""
    file = PurePath(frame.f_code.co_filename).name
    for name in _iterators_in(loop, frame):
        line = f"`import atoll; {name} = atoll.share({name})`"
        return f"In {file}, add {line} after the line that creates {name}"
    if not isinstance(loop, ast.For) or _only_counts(loop, frame):
        return ""
    source = _unwrapped(loop.iter)
    code = ast.unparse(source)
    code = code if len(code) <= LONGEST_CODE else f"{code[:LONGEST_CODE]}..."
    return f"In {file}, import atoll, and in line {source.lineno} write `atoll.share({code})`"


def _iterators_in(loop: ast.AST, frame: FrameType) -> Iterator[str]:
    """The names that are passed to `next` in a loop."""
    for node in ast.walk(loop):
        match node:
            case ast.Call(ast.Name("next"), [ast.Name() | ast.Attribute() as name, *_]):
                with suppress(*EVALUATION_ERRORS):
                    if isinstance(value_of(name, frame), Iterator):
                        yield ast.unparse(name)


def _unwrapped(source: ast.expr) -> ast.expr:
    """What a loop iterates over, without `enumerate` or a progress bar."""
    while isinstance(source, ast.Call) and called_name(source) in SAME_LENGTH and source.args:
        source = source.args[0]
    return source


def _only_counts(loop: ast.For, frame: FrameType) -> bool:
    """Whether a loop goes over the command's steps, or over a range with which it reads nothing."""
    collection = collection_of(loop, frame)
    collection = getattr(collection, "iterable", collection)  # inside tqdm
    if not isinstance(collection, range):  # perhaps a range whose limits can't be evaluated
        source = _unwrapped(loop.iter)
        if not (isinstance(source, ast.Call) and called_name(source) in RANGES):
            return False
        collection = range(0, 0, 2 if len(source.args) > 2 else 1)
    if {len(collection), collection.stop, collection.stop - 1} & {*step_counts(command_words())}:
        return True
    read = (
        node.slice
        for node in ast.walk(loop)
        if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load)
    )
    indices = {ast.unparse(node) for index in read for node in ast.walk(index)}
    return collection.step == 1 and ast.unparse(loop.target) not in indices
