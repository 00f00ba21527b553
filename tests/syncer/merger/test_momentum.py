"""A merger only trusts outer state that a merge has finished with."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from atoll.syncer.merger.momentum import OuterMomentum
from syncer.client import layout_of


@pytest.mark.parametrize("memory_bytes", [0, 1 << 20], ids=["in a file", "in memory"])
def test_state_that_a_failed_merge_has_taken_is_invalid(tmp_path: Path, memory_bytes: int) -> None:
    tile = layout_of().tiles[0][0]
    with closing(OuterMomentum(memory_bytes, str(tmp_path))) as momentum:
        momentum.take(0, tile, "first")[0].fill_(3)
        momentum.keep(0, tile, "second")
        state, is_valid = momentum.take(0, tile, "second")
        assert is_valid and state.eq(3).all()
        assert not momentum.take(0, tile, "second")[1]
