"""Sources of tokens: what they read and hold out, and their errors."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from atoll.demo.trainer.data import Sources, Windows, load_batch, load_sources, stdlib_files
from atoll.demo.trainer.settings import DataSettings


def documents_of(windows: object) -> set[bytes]:
    assert isinstance(windows, Windows)
    return set(bytes(windows.tokens).split(b"\x00")) - {b""}


def load(context: int = 8, **settings: Any) -> Sources:
    return load_sources(DataSettings(**settings), context)


def test_windows_do_not_overlap_and_targets_are_shifted_by_one() -> None:
    windows = Windows(np.arange(23, dtype=np.uint8), 4, "counting")
    assert len(windows) == 4
    inputs, targets = windows[1]
    assert inputs.tolist() == [5, 6, 7, 8]
    assert targets.tolist() == [6, 7, 8, 9]
    with pytest.raises(IndexError, match="there are 4"):
        windows[4]


def test_batches_stack_windows_in_the_order_asked() -> None:
    windows = Windows(np.arange(20, dtype=np.uint8), 4, "counting")
    inputs, targets = load_batch(windows, [2, 0])
    assert inputs.tolist() == [[10, 11, 12, 13], [0, 1, 2, 3]]
    assert targets.tolist() == [[11, 12, 13, 14], [1, 2, 3, 4]]
    assert inputs.dtype == torch.int64


def test_too_little_data_is_refused() -> None:
    with pytest.raises(ValueError, match="but one window needs"):
        Windows(np.arange(4, dtype=np.uint8), 4, "short")


def test_stdlib_parts_are_disjoint_and_reproducible() -> None:
    first, again = load(max_megabytes=1.0), load(max_megabytes=1.0)
    assert isinstance(first.train, Windows)
    assert isinstance(again.train, Windows)
    assert np.array_equal(first.train.tokens, again.train.tokens)
    assert not documents_of(first.train) & documents_of(first.held_out)
    total = len(first.train.tokens) + len(first.held_out.tokens)
    assert 900_000 < total <= 1_000_000
    version = ".".join(map(str, sys.version_info[:3]))
    assert f"Python {version}" in first.train.description
    assert first.held_out.description.startswith("held-out part of standard library of Python")


def test_stdlib_only_reads_source_files(tmp_path: Path) -> None:
    for name in (
        "b.py",
        "a/c.py",
        "a/data.txt",
        "test/t.py",
        "a/tests/t.py",
        "site-packages/s.py",
        "encodings/table.py",
        "config-3.11-linux/c.py",
        "a/__pycache__/c.py",
        "_sysconfigdata_linux.py",
    ):
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    assert sorted(stdlib_files(tmp_path)) == ["a/c.py", "b.py"]


def test_stdlib_without_source_names_the_fix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sysconfig.get_path", lambda *_: str(tmp_path))
    with pytest.raises(ValueError, match=r"use another Python"):
        load()
