"""Parameters and momentum, restored from published versions alone."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from atoll.run_log.names import ALL, STEP, VersionName, steps_to

from atoll.blobs import StoreError
from atoll.blobs.folder import FolderBlobs
from atoll.core.effects import Merge
from atoll.run_log import LogDamaged
from atoll.run_log.entries import LaidOut, NewVersion
from atoll.run_log.reader import read_run
from atoll.run_log.retention import remove_unneeded
from atoll.run_log.snapshots import Kept, Snapshot, Version, write_snapshot
from atoll.run_log.versions import Following, read_parameters
from atoll.run_log.writer import Writer, begin_run
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.codecs import encode
from atoll.tensors.merge import Displacement, FragmentMerger, FragmentState
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import MergeSettings, OuterSettings

LAYOUT = Layout.from_specs([TensorSpec("t", (64, 32), "matrix")], 1)
SETTINGS = MergeSettings("mean", OuterSettings(0.7, 0.9, ramp_merges=0), "int4")


class Run:
    """A fragment whose merges all have about the same direction."""

    def __init__(self, root: Path) -> None:
        self.blobs = FolderBlobs(root)
        self.merger = FragmentMerger(LAYOUT.fragments[0], SETTINGS)
        numbers = {"merge": {"downlink_codec": "int4"}}
        self.writer: Writer = begin_run(self.blobs, "run", numbers)
        self.dice = torch.Generator().manual_seed(1)
        self.state = self.merger.initial(torch.randn(2048, generator=self.dice))
        self.drift = torch.randn(2048, generator=self.dice) / 100
        self.recent: list[str] = []
        self.writer.append([LaidOut(LAYOUT.to_dict())])
        self._keep(self.state.published.values)

    def merge(self) -> None:
        noise = torch.randn(2048, generator=self.dice) / 100
        payload = encode("bf16", self.drift + noise)
        result = self.merger.merge(self.state, [Displacement("a", "bf16", payload, 1.0)])
        self.state = result.state
        self._keep(result.increment)

    def _keep(self, body: torch.Tensor) -> None:
        version = self.state.version
        form = STEP if version else ALL
        name = str(
            VersionName(0, version, 1, self.writer.number, self.state.published.digest, form)
        )
        self.blobs.create(name, byte_view(body))
        self.writer.append([NewVersion(Merge(0, version), self.state.published.digest, name)])
        self.recent = [*self.recent, name][-8:] if version else []

    def snapshot(self, before: tuple[Kept, ...] = ()) -> Snapshot:
        published = self.state.published
        blob = str(VersionName(0, published.version, 1, self.writer.number, published.digest, ALL))
        self.blobs.create(blob, byte_view(published.values))
        version = Version(published.version, published.digest, blob, tuple(self.recent))
        kept = (*before, Kept(self.writer.number, 0, 0, "", (blob,)))
        at = (self.writer.number, self.writer.digest, self.writer.epoch, self.writer.owners)
        numbers = {"merge": {"downlink_codec": "int4"}}
        found = Snapshot(*at, numbers, None, LAYOUT.to_dict(), {0: version}, b"", kept)
        write_snapshot(self.blobs, found)
        return found

    def resumed(self) -> FragmentState:
        _, found = read_parameters(self.blobs, read_run(self.blobs))
        assert found is not None
        held = found.held[0]
        return self.merger.resumed(held.published, [each for _, each in held.increments])


@pytest.mark.parametrize("num_after", [0, 3, 12])
def test_parameters_read_back_exactly_and_momentum_approximately(
    tmp_path: Path, num_after: int
) -> None:
    run = Run(tmp_path)
    for _ in range(10):
        run.merge()
    run.snapshot()
    for _ in range(num_after):
        run.merge()
    found = run.resumed()
    assert found.published.digest == run.state.published.digest
    assert torch.equal(found.published.values, run.state.published.values)
    error = torch.linalg.vector_norm(found.momentum - run.state.momentum)
    assert error < 0.15 * torch.linalg.vector_norm(run.state.momentum)


def test_damaged_snapshot_is_replaced_by_the_one_before(tmp_path: Path) -> None:
    run = Run(tmp_path)
    run.merge()
    first = run.snapshot()
    run.merge()
    second = run.snapshot(first.kept)
    run.merge()
    blob = tmp_path / second.versions[0].blob
    blob.write_bytes(blob.read_bytes()[:-4])
    assert run.resumed().published.digest == run.state.published.digest
    (tmp_path / first.versions[0].blob).write_bytes(b"")
    # The log from its beginning would do, if version 0 were there.
    run.blobs.delete([name for name in run.blobs.names("f") if "/00000000-" in name])
    with pytest.raises(LogDamaged, match="f/00/"):
        run.resumed()


def test_follower_catches_up_after_the_entries_it_missed_were_deleted(tmp_path: Path) -> None:
    run = Run(tmp_path)
    following = Following(run.blobs)
    run.merge()
    first = run.snapshot()
    run.merge()
    remove_unneeded(run.blobs, run.snapshot(first.kept))
    run.merge()
    following.poll()
    assert following.parameters.held[0].published.digest == run.state.published.digest


def test_follower_does_not_skip_a_version_that_it_once_failed_to_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Run(tmp_path)
    following, get = Following(run.blobs), run.blobs.get
    run.merge()

    def flaky(name: str) -> bytes | None:
        if name.endswith(STEP):
            raise StoreError("503 Slow Down")
        return get(name)

    with monkeypatch.context() as patched:
        patched.setattr(run.blobs, "get", flaky)
        with pytest.raises(StoreError):
            following.poll()
    following.poll()
    assert following.parameters.held[0].published.digest == run.state.published.digest


def test_version_is_rebuilt_from_files_of_the_last_owner() -> None:
    def name(version: int, epoch: int, digest: str, form: str = STEP) -> str:
        return str(VersionName(3, version, epoch, 1, digest, form))

    names = [
        name(0, 1, "a", ALL),
        name(1, 1, "b"),
        name(2, 1, "dead"),  # its owner died before its entry
        name(2, 2, "c"),
        name(2, 2, "c", ALL),
        name(3, 2, "d"),
        name(4, 2, "unheard"),
    ]
    assert steps_to(3, "d", names, base=1) == [name(2, 2, "c"), name(3, 2, "d")]
    assert steps_to(3, "d", names) == [name(2, 2, "c", ALL), name(3, 2, "d")]
    assert steps_to(3, "d", names, base=3) == []
    assert steps_to(3, "other", names) is None
    assert steps_to(3, "d", names[5:], base=1) is None
    assert steps_to(0, "a", names) == [name(0, 1, "a", ALL)]
