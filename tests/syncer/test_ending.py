"""The end of a run: who can cause it, restarts meanwhile, and the status afterwards."""

from __future__ import annotations

import signal
import time
from concurrent.futures import Executor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.common.observe.status import load_status
from atoll.common.protocol.passes import Role
from atoll.common.store.disk import Disk
from atoll.common.store.log.entries import Stopped
from atoll.common.store.log.reader import blobs_of, read_run
from atoll.core.job import Job
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING, TRAINING
from syncer.client import (
    ROOT,
    RUN,
    Client,
    Http,
    Merger,
    begun,
    serving,
    settings_of,
    thetas,
    until,
)
from syncer.processes import running, syncer


def stop(port: int, role: Role = Role.OPERATOR) -> int:
    http = Http(port, role=role)
    status = http.ask("POST", f"{ROOT}/stop").status
    http.close()
    return status


def test_only_an_operator_can_end_a_run(tmp_path: Path) -> None:
    with serving(tmp_path, settings_of(), new=True) as service:
        port = service.address.port
        assert stop(port) == 409, "nothing has begun"
        client = begun(port)
        Merger(client).round()
        assert stop(port, Role.LEARNER) == stop(port, Role.OBSERVER) == 403
        assert stop(port) == 202
        assert client.await_phase(ENDED).why == "stopped by the operator"
        client.leave()
        assert stop(port) == 202, "it has ended already"
    kept = load_status(blobs_of(tmp_path, RUN))
    assert kept["health"]["state"] == "incomplete"
    assert kept["times"]["training"] <= kept["times"]["ended"]


def test_syncer_can_stop_while_it_writes_the_end_of_the_run(tmp_path: Path) -> None:
    class Slow(Disk):
        """A disk whose fsync waits until the service stops."""

        waits_for: Executor | None = None

        def fsync(self, fd: int) -> None:
            if self.waits_for is not None:
                until(lambda: is_closed(self.waits_for), "the service stops")
            super().fsync(fd)

    def is_closed(pool: Executor) -> bool:
        try:
            pool.submit(int)
        except RuntimeError:
            return True
        return False

    disk = Slow()
    with serving(tmp_path, settings_of(), new=True, disk=disk) as service:
        client = begun(service.address.port)
        disk.waits_for = service.driver.context.workers.merge
        assert stop(client.port) == 202
        client.close()
    last = read_run(blobs_of(tmp_path, RUN)).entries[-1]
    assert last.facts == (Stopped(has_ended=False),)


def test_syncer_killed_in_the_last_rounds_still_ends_the_run(tmp_path: Path) -> None:
    command = syncer(tmp_path, settings_of(), "--linger-s", "0.1")
    with running([*command, "--new"]) as process:
        port = process.ready()["port"]
        client = begun(port)
        Merger(client).round()
        assert stop(port) == 202
        client.await_phase(FINISHING)
        process.popen.send_signal(signal.SIGKILL)
        process.popen.wait()
        client.close()
    with running(command) as process:
        client.port = client.http.port = process.ready()["port"]
        client.hello()
        assert client.await_phase(ENDED).why == "stopped by the operator"
        client.leave()
        assert process.code() == 0


@pytest.mark.slow
def test_finished_run_is_still_served_and_can_get_a_larger_budget(
    tmp_path: Path,
) -> None:
    command = syncer(tmp_path, settings_of(budget_tokens=150), "--linger-s", "0.1")
    with running([*command, "--new"]) as process:
        client = begun(process.ready()["port"])
        client.train(2)
        client.say(steps_ahead=0)
        merger = Merger(client)
        for _ in client.layout.tiles:
            merger.round()
        client.await_phase(ENDED)
        client.leave()
        assert process.code() == 0
        assert "no site is live" not in process.errors()
    with running(command) as process:
        late = Client(process.ready()["port"])
        until(lambda: late.http.status()["health"]["state"] == "finished", "it says so")
        assert late.fetch(0).status == 200
        process.popen.send_signal(signal.SIGTERM)
        assert process.code() == 0
        assert "will keep serving the model until you stop it" in process.errors()
        late.http.close()
    with running(syncer(tmp_path, settings_of(budget_tokens=10**6))) as process:
        late = Client(process.ready()["port"])
        late.hello()
        late.train(1)
        until(lambda: late.http.status()["health"]["state"] == "healthy", "it trains again")
        late.close()
    kept = load_status(blobs_of(tmp_path / "runs", RUN))
    assert kept["phase"] == "training" and "ended" not in kept["times"]


def test_saved_status_shows_that_a_longer_config_has_reopened_the_run(tmp_path: Path) -> None:
    def saved_phase() -> str | None:
        return load_status(blobs_of(tmp_path, RUN)).get("phase")

    def joined(process: str, steps: int) -> Client:
        client = Client(service.address.port, process=process)
        client.standing = replace(client.standing, plan=Plan.of(Job(steps=steps)))
        client.bring_layout()
        client.hello()
        return client

    with serving(tmp_path, settings_of(budget_tokens=0), new=True) as service:
        first = joined("p1", 100)
        first.await_initialise()
        first.initial(thetas(first.layout))
        first.await_phase(TRAINING)
        assert stop(first.port) == 202
        until(lambda: saved_phase() == ENDED, "the end")
        first.leave()
        with closing(joined("p2", 200)):
            until(lambda: saved_phase() == TRAINING, "the reopened run")


def test_number_of_merges_survives_a_killed_syncer(tmp_path: Path) -> None:
    command = syncer(tmp_path, settings_of())
    with running([*command, "--new"]) as process:
        client = begun(process.ready()["port"])
        merger = Merger(client)
        for _ in range(5):
            merger.round()
        before = client.http.status()["tally"]
        assert before["merges"] == 5
        process.popen.send_signal(signal.SIGKILL)
        process.popen.wait()
        client.close()
    with running(command) as process:
        http = Http(process.ready()["port"])
        after = http.status()["tally"]
        http.close()
    for name in ("merges", "solo", "learners_merged"):
        assert after[name] == before[name]


def test_max_hours_ends_a_run_but_a_clock_that_jumps_does_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(tmp_path, settings_of(max_hours=1.0), new=True) as service:
        client, driver = begun(service.address.port), service.driver
        until(lambda: "training" in driver.phase_began_at, "that it trains")
        tomorrow_s = time.time() + 86_400
        monkeypatch.setattr(time, "time", lambda: tomorrow_s)
        assert service.monitor.bill.over_limit() == ""
        driver.phase_began_at["training"] -= 3600
        assert client.await_phase(ENDED).why == "it reached max_hours = 1"
        client.leave()
