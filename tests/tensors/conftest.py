"""Fixtures for the tests of merges."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from atoll.tensors import FragmentLayout, FragmentPiece, Kind

MakeFragment = Callable[..., FragmentLayout]


@pytest.fixture(scope="session")
def fragment_of() -> MakeFragment:
    """Make a fragment of pieces with one row, given as (kind, number of values)."""

    def make(*pieces: tuple[Kind, int], buffers: tuple[int, ...] = ()) -> FragmentLayout:
        made: list[FragmentPiece] = []
        for index, (kind, numel) in enumerate(pieces):
            offset = made[-1].stop if made else 0
            made.append(FragmentPiece(f"t{index}", kind, index in buffers, 0, 1, offset, numel))
        return FragmentLayout(tuple(made))

    return make
