"""How the soak test finds leaks in long-lived processes."""

from __future__ import annotations

import importlib
import os
import socket
import sys
from pathlib import Path
from subprocess import PIPE, Popen
from typing import Any

import pytest

import warm
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import ALL, INCREMENT, Chain, Stored, version_name
from atoll.common.store.log.snapshots import Kept, Snapshot, snapshot_name, write_snapshot

BENCHMARKS = Path(__file__).resolve().parents[3] / "benchmarks"
HOUR_S = 3600.0


@pytest.fixture
def growth(monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    yield importlib.import_module("_growth")
    sys.modules.pop("_growth")


def looks(first_s: float, last_s: float, **per_hour: float) -> list[tuple[float, dict[str, float]]]:
    """Looks at a process that uses more of a resource every hour."""
    times = [first_s + 10.0 * n for n in range(int((last_s - first_s) / 10) + 1)]
    return [
        (
            at_s,
            {
                "rss_mb": 300.0 + per_hour.get("rss_mb", 0.0) * (at_s - first_s) / HOUR_S,
                "descriptors": 20.0 + per_hour.get("descriptors", 0.0) * (at_s - first_s) / HOUR_S,
                "threads": 9.0,
                "connections": 13.0 + per_hour.get("connections", 0.0) * (at_s - first_s) / HOUR_S,
            },
        )
        for at_s in times
    ]


def run_of(growth: Any, *lives: Any, lasted_s: float = HOUR_S, files: float = 0.0) -> Any:
    """A run with these processes, whose syncer has more files every hour."""
    times = [10.0 * n for n in range(int(lasted_s / 10) + 1)]
    flat = [(at_s, 12.0) for at_s in times]
    state = [(at_s, 20.0 + files * at_s / HOUR_S) for at_s in times]
    return growth.Growth(dict(enumerate(lives)), flat, state)


def broken(report: dict[str, Any]) -> list[str]:
    return [name for name, is_met in report["limits"].items() if not is_met]


def test_leak_of_a_long_lived_process_is_found(growth: Any) -> None:
    life = growth.Life("learner", "site-0", looks(0, HOUR_S, descriptors=3.0))
    report = run_of(growth, life).report()
    assert report["long_lives"] == [
        {"name": "site-0", "minutes": 60.0, "rss_mb": 0.0, "descriptors": 3.0, "threads": 0.0}
        | {"memory_mb": [300.0] * 13}
    ]
    assert broken(report) == ["descriptors of site-0 at most 2 more per hour"]
    assert not growth.is_kept(report)


def test_steady_processes_stay_within_all_limits(growth: Any) -> None:
    life = growth.Life("syncer", "syncer", looks(0, HOUR_S, rss_mb=19.0))
    report = run_of(growth, life).report()
    assert len(report["limits"]) == 6 and growth.is_kept(report)
    more = growth.Life("syncer", "syncer", looks(0, HOUR_S, rss_mb=21.0))
    assert not growth.is_kept(run_of(growth, more).report())


def test_memory_that_only_grows_at_first_is_no_leak(growth: Any) -> None:
    early = looks(0, 800, rss_mb=400.0)
    last = early[-1][1]
    life = growth.Life("syncer", "syncer", [*early, *((810.0 + 10 * n, last) for n in range(280))])
    report = run_of(growth, life).report()
    assert report["long_lives"][0]["rss_mb"] == 0.0 and growth.is_kept(report)


def test_short_lived_processes_are_shown_but_not_judged(growth: Any) -> None:
    first = growth.Life("learner", "site-1", looks(0, 900))
    second = growth.Life("learner", "site-1", looks(910, 1900, descriptors=40.0))
    report = run_of(growth, first, second).report()
    assert report["long_lives"] == []
    used = report["roles"]["learner"]["descriptors"]
    assert used["first_quarter"] == 20.0 and used["last_quarter"] > 25.0


def test_growing_number_of_files_is_found(growth: Any) -> None:
    assert broken(run_of(growth, files=40.0).report()) == ["files of the state at most 25% more"]


def test_log_that_is_trimmed_after_each_snapshot_is_no_leak(growth: Any) -> None:
    run = run_of(growth)
    run.state_files = [(at_s, 600 + at_s % 700) for at_s, _ in run.state_files]
    run.state_files[120] = (1200.0, 150.0)  # a snapshot right after another one
    run.state_files[210] = (2100.0, 2500.0)  # several damaged snapshots in a row
    assert growth.is_kept(run.report())
    run.state_files = [(at_s, num + at_s // 5) for at_s, num in run.state_files]
    assert not growth.is_kept(run.report()), "a file is left behind every five seconds"


def test_only_the_files_of_permanent_snapshots_are_left_out(growth: Any, tmp_path: Path) -> None:
    def stored(version: int, kind: str) -> Stored:
        return Stored(version_name(0, version, 1, version, kind), "", ("",), 0, 0, 0.0)

    blobs = FolderBlobs(tmp_path)
    assert growth.files_for_rollbacks(blobs) == set()
    chains = {
        10: Chain(stored(1, ALL), (stored(1, INCREMENT), stored(2, INCREMENT))),
        20: Chain(stored(3, ALL), (stored(4, INCREMENT),)),
    }
    kept = (Kept(10, 0, 0, milestone="10%"), Kept(20, 0, 0, milestone=""))
    for entry, chain in chains.items():
        write_snapshot(blobs, Snapshot(entry, "", 1, (), {}, None, {}, {0: chain}, b"", kept))
    blobs.create(snapshot_name(30), b"torn")
    needed = {*stored(1, ALL).files, *stored(2, INCREMENT).files}
    assert growth.files_for_rollbacks(blobs) == needed


def test_short_run_is_not_judged(growth: Any) -> None:
    life = growth.Life("syncer", "syncer", looks(0, 600, descriptors=100.0))
    report = run_of(growth, life, lasted_s=600.0).report()
    assert report["limits"] == {} and growth.is_kept(report)


def test_counts_that_jump_for_a_while_are_no_leak(growth: Any) -> None:
    steady = looks(0, HOUR_S)
    for _, used in steady[200::2]:
        used["descriptors"] += 13
    assert growth.is_kept(run_of(growth, growth.Life("syncer", "syncer", steady)).report())


def test_full_pools_and_serving_threads_are_not_counted_but_a_second_pool_is(growth: Any) -> None:
    names = ["python", "log", "bulk_0", "bulk_1", "serve", "serve"]
    assert growth.num_threads(names) == 2
    assert growth.num_threads([*names, "bulk_0", "log"]) == 4


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_connection_counts_once_its_other_end_is_gone(growth: Any) -> None:
    def num_descriptors() -> float:
        return float(growth.usage(os.getpid())["descriptors"])

    with socket.create_server(("127.0.0.1", 0)) as server:
        before = num_descriptors()
        with socket.create_connection(server.getsockname()) as leaked:
            with server.accept()[0]:
                assert num_descriptors() == before
            assert leaked.recv(1) == b""
            assert num_descriptors() == before + 1


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_only_a_second_event_loop_counts(growth: Any) -> None:
    """Otherwise one look at a disconnected learner makes all later ones seem three too high."""

    def num_descriptors(num_loops: int) -> float:
        code = f"""import asyncio, sys
loops = [asyncio.new_event_loop() for _ in range({num_loops})]
print("ready", flush=True)
sys.stdin.read()"""
        with Popen([sys.executable, "-c", code], stdin=PIPE, stdout=PIPE, env=warm.cold()) as child:
            assert child.stdout and child.stdout.readline()
            return float(growth.usage(child.pid)["descriptors"])

    assert num_descriptors(0) == num_descriptors(1) == num_descriptors(2) - 3


def test_live_connections_that_pile_up_are_found(growth: Any) -> None:
    life = growth.Life("learner", "site-0", looks(0, HOUR_S, connections=10.0))
    assert broken(run_of(growth, life).report()) == ["no connections pile up"]
