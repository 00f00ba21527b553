"""Two datasets only get the same fingerprint if their samples were read, and are the same."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, Subset

from atoll.core.job import Data
from atoll.core.sketches import are_same_samples
from atoll.learner.dataloader.loaders import data_of


def fingerprint(samples: Any) -> Data:
    return data_of(DataLoader(samples))


@dataclass
class Features:
    input_ids: list[int]
    label: int | None = None


@pytest.mark.parametrize("row", [lambda n: Features([n]), lambda n: {"image": Path(str(n))}])
def test_halves_of_a_dataset_differ(row: Callable[[int], object]) -> None:
    first, again, second = (fingerprint([*map(row, range(n, n + 50))]) for n in (0, 0, 50))
    assert first == again != second
    assert not are_same_samples(first.sketch, second.sketch)


def test_rows_of_an_unknown_type_have_no_fingerprint() -> None:
    assert fingerprint([{"label": 0, "row": SimpleNamespace(ids=[1])}] * 50).digest == ""


def test_rows_that_differ_between_two_reads_are_no_evidence() -> None:
    class Augmented(list[int]):
        def __getitem__(self, index: Any) -> Any:
            return index + secrets.randbits(30)

    rows: Any = Augmented(range(50))
    here, there, fewer = (data_of(DataLoader(each)) for each in (rows, rows, Subset(rows, [0])))
    assert here.digest != there.digest and not (here.is_stable or there.is_stable)
    assert fewer.num_rows != here.num_rows


def test_rounding_errors_are_not_other_data() -> None:
    dice = torch.Generator().manual_seed(0)
    images = torch.randint(1, 255, (50, 3, 32, 32), generator=dice, dtype=torch.uint8)
    rounded_up = images + (torch.rand(images.shape, generator=dice) < 0.1)
    one_replaced = torch.cat([images[1:2], images[1:]])
    for convert in (lambda each: each, lambda each: (each / 255 - 0.45) / 0.22):
        ours, theirs, other = (fingerprint(convert(x)) for x in (images, rounded_up, one_replaced))
        assert ours.digest != theirs.digest and are_same_samples(ours.sketch, theirs.sketch)
        assert not are_same_samples(ours.sketch, other.sketch)


def test_dataset_keeps_its_cursor_and_its_file_position(tmp_path: Path) -> None:
    class Lines(list[int]):
        """Ignores the index, as FlagEmbedding's dataset does."""

        def __getitem__(self, _: Any) -> Any:
            self.pop()
            return file.readline()

    (tmp_path / "lines").write_text("".join(f"{number}\n" for number in range(99)))
    with (tmp_path / "lines").open("rb", buffering=0) as file:
        lines = Lines(range(99))
        assert fingerprint(lines).digest and len(lines) == 99 and lines[0] == b"0\n"


@pytest.mark.parametrize("read", [lambda: 1 / 0, lambda: os._exit(1)], ids=["raises", "dies"])
def test_dataset_that_fails_has_no_fingerprint(read: Callable[[], object]) -> None:
    class Failing(list[int]):
        def __getitem__(self, _: Any) -> Any:
            return read()

    assert fingerprint(Failing(range(50))) == Data(1, 50, 50, "indexed")
