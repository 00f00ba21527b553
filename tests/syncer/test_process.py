"""The syncer as a process: its output, when it exits, and its exit codes."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest
from websockets.exceptions import ConnectionClosed

from atoll.common.store.interface import Blobs
from atoll.common.store.log import Fenced
from atoll.common.store.log.entries import Stopped
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.common.store.log.writer import begin_run, take_over
from atoll.demo.chaos.orders import DISK_FULL
from syncer.client import RUN, Http, Merger, begun, serving, settings_of, until
from syncer.processes import running, syncer


def test_syncer_prints_its_address_and_stops_at_sigterm(tmp_path: Path) -> None:
    settings = settings_of()
    with running(syncer(tmp_path, settings, "--new")) as process:
        ready = process.ready()
        assert ready["event"] == "ready"
        assert ready["address"] == f"127.0.0.1:{ready['port']}"
        client = begun(ready["port"])
        Merger(client).round()
        process.popen.send_signal(signal.SIGTERM)
        assert process.code() == 0
        said = process.errors()
        assert "s" * 43 not in said
        lines = said.splitlines()
        assert lines and all(
            re.match(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d [A-Z]+ ", line) for line in lines
        )
        client.close()
    run = read_run(blobs_of(tmp_path / "runs", RUN))
    assert run.snapshot is not None
    assert [entry.facts for entry in run.entries] == [(Stopped(has_ended=False),)]


def test_syncer_waits_if_the_disk_is_full_at_its_start(tmp_path: Path) -> None:
    settings = settings_of()
    begin_run(blobs_of(tmp_path / "runs", RUN), RUN, settings.fixed_values())
    full = tmp_path / DISK_FULL
    full.touch()
    with running(syncer(tmp_path, settings, "--chaos-dir", str(tmp_path))) as process:
        until(lambda: "disk full" in process.said(), "the reason")
        full.unlink()
        http = Http(process.ready()["port"])
        assert http.ask("GET", "/healthz").status == 200
        http.close()
        process.popen.terminate()
        assert process.errors().count("disk full") == 1


def test_syncer_exits_with_its_parent(tmp_path: Path) -> None:
    command = syncer(tmp_path, settings_of(), "--new", "--watch-stdin")
    with running(command) as process:
        process.ready()
        assert process.popen.stdin is not None
        process.popen.stdin.close()
        assert process.code() == 0


def test_user_error_has_exit_code_2_and_the_fix(tmp_path: Path) -> None:
    with running(syncer(tmp_path, settings_of())) as process:
        assert process.code() == 2
        assert "atoll init" in process.errors()


def is_taken_over(blobs: Blobs) -> bool:
    try:
        take_over(blobs, read_run(blobs))
    except Fenced:
        return False
    return True


def test_syncer_that_lost_its_run_exits(tmp_path: Path) -> None:
    with running(syncer(tmp_path, settings_of(), "--new")) as process:
        client = begun(process.ready()["port"])
        blobs = blobs_of(tmp_path / "runs", RUN)
        until(lambda: is_taken_over(blobs), "a takeover between two of its entries")
        with pytest.raises((ConnectionClosed, OSError, EOFError, TimeoutError)):
            Merger(client).round()  # its merge cannot become this process' any more
        assert process.code() == 3
        assert "another syncer has taken over this run" in process.errors()
        client.close()


def test_only_one_process_can_start_a_run(tmp_path: Path) -> None:
    settings = settings_of()
    with running(syncer(tmp_path, settings, "--new")) as process:
        port = process.ready()["port"]
        with running(syncer(tmp_path, settings, "--new")) as other:
            assert other.code() == 2
        http = Http(port)
        assert http.ask("GET", "/healthz").status == 200
        http.close()


def test_log_with_a_hole_is_refused_with_a_fix_that_works(tmp_path: Path) -> None:
    settings, log = settings_of(), tmp_path / "runs" / RUN / "log"
    with serving(tmp_path / "runs", settings, new=True) as service:
        client = begun(service.address.port)
        Merger(client).round()
        client.leave()
    blobs = blobs_of(tmp_path / "runs", RUN)
    take_over(blobs, read_run(blobs)).append([])
    sorted(log.iterdir())[-2].unlink()
    files = sorted((tmp_path / "runs").rglob("*"))
    with running(syncer(tmp_path, settings)) as process:
        assert process.code() == 2, "a restart wouldn't help"
        assert "move state/RUN/log elsewhere" in " ".join(process.errors().split())
    assert sorted((tmp_path / "runs").rglob("*")) == files
    log.rename(tmp_path / "elsewhere")
    with running(syncer(tmp_path, settings)) as process:
        http = Http(process.ready()["port"])
        assert http.status()["tally"]["merges"] == 1
        assert "the log is missing; continuing from snapshot" in process.said()
        http.close()
