"""Four kinds of text from Python's standard library, as windows of tokens.

This needs no download, and the text is the same for everyone with the same version of Python.
Whether a text is held out only depends on the name of its file or topic. So no site trains on a
docstring whose code is held out.
"""

from __future__ import annotations

import ast
import hashlib
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

Kind = str
KINDS: tuple[Kind, ...] = ("manual", "docstrings", "code", "tests")
"""The language's manual, and the library's docstrings, code and tests."""
HELD_OUT_SHARE = 0.1
NUM_CHARACTERS = 450_000
"""How much to train on, per kind. This is all of the manual, and as much of the others."""


@dataclass(frozen=True, slots=True)
class Texts:
    """Windows of token ids for each kind, with the shape [windows, context]."""

    train: dict[Kind, Tensor]
    held_out: dict[Kind, Tensor]

    def renumbered(self) -> tuple[Texts, Tensor]:
        """Renumber the tokens that occur. Also returns the old id of each new one."""
        old = torch.unique(torch.cat([windows.flatten() for windows in self._all()]))
        train = {kind: torch.searchsorted(old, windows) for kind, windows in self.train.items()}
        held = {kind: torch.searchsorted(old, windows) for kind, windows in self.held_out.items()}
        return replace(self, train=train, held_out=held), old

    def _all(self) -> list[Tensor]:
        return [*self.train.values(), *self.held_out.values()]


def load_texts(encode: Callable[[str], list[int]], context: int) -> Texts:
    """Load all four kinds, as windows of `context` tokens."""
    documents = {
        "manual": _topics(),
        "docstrings": _files("**/*.py", _docstrings),
        "code": _files("**/*.py", _without_docstrings),
        "tests": _files("test/test_*.py", str),
    }
    train, held_out = {}, {}
    for kind in KINDS:
        parts: tuple[list[str], list[str]] = ([], [])
        for name, text in documents[kind]:
            parts[_fraction(name) < HELD_OUT_SHARE].append(text)
            if sum(map(len, parts[0])) > NUM_CHARACTERS:
                break
        if not all(parts):
            raise SystemExit(
                f"this Python's standard library lacks its {kind}: use a complete Python, such as "
                "one from python.org"
            )
        train[kind], held_out[kind] = (_windows(encode, "\n\n".join(p), context) for p in parts)
    return Texts(train, held_out)


def _windows(encode: Callable[[str], list[int]], text: str, context: int) -> Tensor:
    ids = encode(text)
    num_windows = len(ids) // context
    return torch.tensor(ids[: num_windows * context]).view(num_windows, context)


def _topics() -> Iterable[tuple[str, str]]:
    from pydoc_data.topics import topics  # late: it is half a megabyte

    return sorted(topics.items())


def _files(pattern: str, part_of: Callable[[str], str]) -> Iterator[tuple[str, str]]:
    """Files of the standard library, in random but fixed order."""
    root = Path(sysconfig.get_path("stdlib"))
    left_out = {"tests", "site-packages", "pydoc_data", "encodings", "idle_test"}
    if not pattern.startswith("test/"):
        left_out.add("test")
    found = (path.relative_to(root) for path in root.glob(pattern))
    names = (path.as_posix() for path in found if not left_out.intersection(path.parts))
    for name in sorted(names, key=lambda name: hashlib.sha256(name.encode()).digest()[::-1]):
        yield name, part_of((root / name).read_text(encoding="utf-8", errors="replace"))


def _documented(text: str) -> Iterator[Any]:
    try:
        tree = ast.parse(text)
    except SyntaxError:  # some files are examples of bad syntax
        return
    for node in ast.walk(tree):
        named = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)
        if isinstance(node, named) and ast.get_docstring(node):
            yield node


def _docstrings(text: str) -> str:
    return "\n\n".join(ast.get_docstring(node) or "" for node in _documented(text))


def _without_docstrings(text: str) -> str:
    lines = text.splitlines()
    for node in _documented(text):
        first, last = node.body[0].lineno, node.body[0].end_lineno
        lines[first - 1 : last] = [""] * (last - first + 1)
    return "\n".join(line for line in lines if line.strip())


def _fraction(name: str) -> float:
    """A number in [0, 1) that only depends on the name."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:6], "big") / 2**48
