"""Computes the sketches with which the syncer compares sites' data (`core/sketches.py`).

Each *field* of a sample, such as its image or its label, becomes one number. Floats and images are
projected onto a fixed direction, so a rounding error hardly moves their number. Everything else is
hashed. The result is the same on every machine.

For a stream, a `Table` lists these numbers by field, with one entry for each sample.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import date, timedelta
from decimal import Decimal
from itertools import islice, pairwise
from pathlib import PurePath
from typing import Any
from zlib import crc32

import numpy as np
import torch

from atoll.core.received import WINDOW_BATCHES, window_of
from atoll.core.sketches import LEFT_OUT, Sketch

MOST_FIELDS, MOST_SAMPLES, MOST_VALUES = 8, 16, 4096
"""Only this many of a sample's fields, a batch's samples and a tensor's values are read."""
LARGEST_NUMBER = 10**6
Table = list[list[float]]


def sketch_of_dataset(samples: Iterable[object]) -> Sketch:
    """One number for each sample, from all of its fields."""
    return tuple(_mixed([*map(_number_of, _fields_of(sample))]) for sample in samples)


def table_of_samples(samples: Sequence[object]) -> Table:
    """The table of a batch that hasn't been collated yet."""
    rows = [islice(_fields_of(sample), MOST_FIELDS) for sample in samples[:MOST_SAMPLES]]
    return [[*map(_number_of, field)] for field in zip(*rows, strict=False)]


def table_of_batch(batch: object) -> Table:
    """The table of a finished batch. A tensor's rows are taken for its samples."""
    return [
        [*map(_number_of, field[:MOST_SAMPLES] if getattr(field, "ndim", 0) > 1 else [field])]
        for field in islice(_fields_of(batch), MOST_FIELDS)
    ]


def sketch_of_stream(tables: Sequence[Table]) -> Sketch:
    """One number for each field, from the tables of consecutive batches.

    A field that rarely changes is left out, unless all are like that. The name of a shard, for
    example, is the same at two sites that shuffle its samples differently.
    """
    fields = [[n for part in parts for n in part] for parts in zip(*tables, strict=False)]
    changes = [sum(one != other for one, other in pairwise(field)) for field in fields]
    are_varied = [4 * num >= len(field) for num, field in zip(changes, fields, strict=True)]
    return tuple(
        _mixed(field) if is_varied or not any(are_varied) else LEFT_OUT
        for field, is_varied in zip(fields, are_varied, strict=True)
    )


class WindowSketches:
    """Sketches a few windows of a stream's batches, which are the same at all sites."""

    def __init__(self) -> None:
        self._tables: dict[int, Table] = {}
        """The batches of the current window, by their numbers in the stream."""
        self.latest: tuple[int, Sketch] | None = None
        """The first batch of the last complete window, and its sketch."""

    def add(self, number: int, table: Table) -> None:
        """Record batch `number`. `table` is empty if that batch wasn't read."""
        first = window_of(number)
        if first is None or not table:
            return
        self._tables = {n: each for n, each in self._tables.items() if first <= n < number}
        self._tables[number] = table
        if len(self._tables) == WINDOW_BATCHES:
            self.latest = first, sketch_of_stream(list(self._tables.values()))


def _fields_of(sample: Any) -> Iterator[Any]:
    if isinstance(sample, Mapping):
        yield from _fields_of(list(sample.values()))
    elif hasattr(type(sample), "__dataclass_fields__"):
        yield from _fields_of([getattr(sample, name) for name in sample.__dataclass_fields__])
    elif isinstance(sample, list) and len(sample) > MOST_FIELDS and _are_numbers(sample):
        yield np.array(sample)  # such as token IDs
    elif isinstance(sample, list | tuple):
        for part in sample:
            yield from _fields_of(part)
    elif hasattr(sample, "__array__") or hasattr(sample, "__array_interface__"):
        yield sample  # a tensor, an array or an image
    elif isinstance(sample, str | bytes | int | float):
        yield sample
    elif isinstance(sample, PurePath | date | timedelta | Decimal):
        yield str(sample)
    elif hasattr(sample, "tobytes"):
        yield sample.tobytes()


def _are_numbers(items: list[Any]) -> bool:
    return all(isinstance(item, int | float) for item in items)


def _number_of(field: Any) -> float:
    if isinstance(field, str | bytes | int):
        return _hashed(field if isinstance(field, bytes) else repr(field).encode())
    if isinstance(field, torch.Tensor):
        field = field.detach().to_dense().flatten()
        field = field[:: len(field) // MOST_VALUES | 1].cpu()
        field = field.float() if field.is_floating_point() else field
    values = np.asarray(field).ravel()
    values = values[:: len(values) // MOST_VALUES | 1]
    if values.dtype.kind != "f" and values.dtype != np.uint8:  # images are often uint8
        return _hashed(repr(values.tolist()).encode())
    values = np.where(np.isfinite(values), values, 0).astype(np.float64)
    norm = math.hypot(*values)
    return float(values @ _direction(len(values))) / norm + math.log(norm) if norm else 1.0


def _hashed(content: bytes) -> float:
    return float(1 + crc32(content) % LARGEST_NUMBER)


def _mixed(numbers: Sequence[float]) -> float:
    """Combine several numbers so that their order matters, and their errors don't add up."""
    mixed = float(np.dot(numbers, _direction(len(numbers)))) / math.sqrt(max(1, len(numbers)))
    return round(mixed, 4) or 0.0001  # 0 would mean that it is left out


def _direction(length: int) -> Any:
    """Fixed weights that look random, with a variance of 1."""
    return math.sqrt(2) * np.sin(np.arange(1.0, length + 1) ** 2)
