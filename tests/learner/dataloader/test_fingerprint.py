"""Two datasets only get the same fingerprint if their samples were read, and are the same."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from torch.utils.data import DataLoader, Subset

from atoll.learner.dataloader.loaders import data_of, fingerprint


@dataclass
class Features:
    input_ids: list[int]
    label: int | None = None


@pytest.mark.parametrize("row", [lambda n: Features([n]), lambda n: {"image": Path(str(n))}])
def test_halves_of_a_dataset_differ(row: Callable[[int], object]) -> None:
    first, again, second = (fingerprint([*map(row, range(n, n + 50))]) for n in (0, 0, 50))
    assert first == again != second


def test_rows_of_an_unknown_type_have_no_fingerprint() -> None:
    assert fingerprint([{"label": 0, "row": SimpleNamespace(ids=[1])}] * 50) == (50, "", True)


def test_rows_that_differ_between_two_reads_are_no_evidence() -> None:
    class Augmented(list[int]):
        def __getitem__(self, index: Any) -> Any:
            return index + secrets.randbits(30)

    rows: Any = Augmented(range(50))
    here, there, fewer = (data_of(DataLoader(each)) for each in (rows, rows, Subset(rows, [0])))
    assert here.digest != there.digest and not (here.is_stable or there.is_stable)
    assert fewer.num_rows != here.num_rows
