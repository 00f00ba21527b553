"""A site adds up what its machine will hold, moves what it can to disk, or is refused."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from atoll.common import machine
from atoll.common.protocol.syncer_needs import SyncerNeeds
from atoll.core.settings import ProtocolSettings
from atoll.learner.distributed.ranks import Alone
from atoll.learner.distributed.storage import Storage, check_syncer_disk, choose_storage
from atoll.learner.errors import JoinError
from atoll.learner.run_terms import RunTerms
from atoll.tensors import Layout
from learner.distributed.test_boundary import access_to

GB = 10**9
Choose = Callable[..., Storage]
SYNCER = SyncerNeeds(
    least_memory_bytes=GB,
    most_memory_bytes=2 * GB,
    disk_id="the syncer's",
    folder="/runs on box",
    room_bytes=10 * GB,
    copy_bytes=GB,
    round_bytes=GB // 8,
)


@pytest.fixture
def choose(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Choose:
    """For 250 million parameters in fp32, which take 2.7 GB, or 1.7 GB with the backup on disk."""
    tensors = {"w": torch.empty(1, 1).expand(25_000, 10_000)}
    access = access_to(tensors, Layout.from_tensors(tensors, 8))

    def chosen(
        free_gb: float, disk_gb: float = 99, is_tmpfs: bool = False, **terms: Any
    ) -> Storage:
        monkeypatch.setattr(machine, "free_memory_bytes", lambda: int(free_gb * GB))
        monkeypatch.setattr(machine, "free_disk_bytes", lambda _: int(disk_gb * GB))
        monkeypatch.setattr(machine, "is_in_memory", lambda _: is_tmpfs)
        run_terms = RunTerms(ProtocolSettings(), uplink="int4", **terms)
        return choose_storage(Alone(), access, run_terms, tmp_path / "copy", is_new_model=False)

    return chosen


def test_backup_only_goes_to_disk_if_memory_is_short(
    choose: Choose, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert (choose(4).backup_folder, choose(2.1).backup_folder) == (None, tmp_path)
    assert not caplog.records
    choose(1.7)
    assert len(caplog.records) == 1 and "may run out of memory" in caplog.text
    with pytest.raises(
        JoinError, match=r"needs about 1\.7 GB, and 1\.0 GB are free.*skip_resource"
    ):
        choose(1)
    assert choose(1, checks_resources=False).backup_folder == tmp_path


def test_syncer_only_counts_on_the_same_machine(choose: Choose) -> None:
    choose(2.1, syncer_needs=SYNCER)
    beside = replace(SYNCER, memory_id=machine.memory_id())
    assert choose(4, syncer_needs=beside).backup_folder is not None
    with pytest.raises(JoinError, match=r"1\.7 GB for this site, and 1\.0 GB for the syncer"):
        choose(2.1, syncer_needs=beside)


def test_files_on_tmpfs_save_no_memory(choose: Choose) -> None:
    assert choose(5, is_tmpfs=True).copy_folder and not choose(4, is_tmpfs=True).copy_folder
    with pytest.raises(JoinError, match=r"needs about 2\.7 GB.*TMPDIR would replace 1\.0 GB"):
        choose(2.1, is_tmpfs=True)


def test_copy_that_would_crowd_the_disk_is_not_kept(
    choose: Choose, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert choose(9, disk_gb=4.1).copy_folder
    same_disk = replace(SYNCER, disk_id=machine.disk_id(tmp_path))
    assert not choose(9, disk_gb=10, syncer_needs=same_disk).copy_folder and not caplog.records
    assert not choose(9, disk_gb=3).copy_folder and "keeps no copy" in caplog.text
    (tmp_path / "copy").mkdir()
    with (tmp_path / "copy/0.safetensors").open("wb") as file:
        file.truncate(2 * GB)  # a sparse file
    assert choose(9, disk_gb=0).copy_folder, "a copy that is there already is used"


def test_syncers_disk_is_judged_by_the_runs_length(caplog: pytest.LogCaptureFixture) -> None:
    short_disk = replace(SYNCER, room_bytes=2 * GB)
    check_syncer_disk(short_disk, 2 * GB, num_rounds=8)
    check_syncer_disk(SYNCER, SYNCER.long_run_bytes, num_rounds=10**6)
    assert not caplog.records
    with pytest.raises(ValueError, match=r"16 rounds needs 3\.0 GB in /runs on box, and 2\.0 GB"):
        check_syncer_disk(short_disk, 2 * GB, num_rounds=16)
    check_syncer_disk(short_disk, 2 * GB, num_rounds=0)
    assert "may fill up" in caplog.text, "the length isn't known"
