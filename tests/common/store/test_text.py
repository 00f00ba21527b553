"""Writing text files when the disk is full: old contents stay, and nothing is half written."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.common.store.disk import write_whole
from full_disk import no_room


def test_file_is_replaced_completely_or_not_at_all(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    write_whole(path, "one\n")
    with pytest.raises(OSError, match="too large"), no_room():
        write_whole(path, "two\n")
    assert path.read_text() == "one\n" and list(tmp_path.iterdir()) == [path]
    write_whole(path, "two\n")
    assert path.read_text() == "two\n" and list(tmp_path.iterdir()) == [path]
