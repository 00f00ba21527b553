"""Learners with several real processes that use gloo, and a real syncer."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import warm
from atoll.launcher.config.ports import free_port
from learner.test_end_to_end import SETTINGS, World

LIMIT_S = 240.0
RANK = Path(__file__).with_name("rank_process.py")
REFUSED = Path(__file__).with_name("refused_process.py")


class Islands(World):
    """A run with learners that have several processes."""

    def start_ranks(self, name: str, how: str, size: int) -> None:
        command = [str(RANK), how, str(self.home / "run.invite"), name]
        self.start_each(
            [*command, str(self.stop_file), str(self.home / f"{name}.jsonl")], name, size
        )

    def start_each(self, command: list[str], name: str, size: int) -> None:
        """Start the processes of a learner, like torchrun."""
        port = str(free_port())
        for rank in range(size):
            place = {"RANK": str(rank), "WORLD_SIZE": str(size), "MASTER_PORT": port}
            self._start(f"{name}-{rank}", command, {**place, "MASTER_ADDR": "127.0.0.1"})

    def ends(self, name: str) -> list[dict[str, Any]]:
        """The last record of each process."""
        return [each for each in self.records(name) if isinstance(each, dict)]

    def wait_for_all(self, names: list[str], limit_s: float = LIMIT_S) -> None:
        self.stop_file.touch()
        for name in [each for each in self.processes if each.rpartition("-")[0] in names]:
            with self.processes.pop(name) as process:
                assert process.wait(limit_s) == 0, self.logs()


@pytest.fixture
def islands(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Islands]:
    made = Islands(tmp_path, tls=False)
    tables = getattr(request, "param", {})
    made.write_settings(
        {
            "run": {**SETTINGS["run"], **tables.get("run", {})},
            "protocol": SETTINGS["protocol"] | tables.get("protocol", {}),
        }
    )
    made.start_syncer(new=True)
    yield made
    for name in list(made.processes):
        made.kill(name)


@pytest.mark.slow
def test_sharded_and_plain_learner_train_one_model(islands: Islands) -> None:
    islands.start_ranks("sharded", "fsdp", 2)
    islands.start_island("plain")

    def both() -> set[tuple[int, int]]:
        return islands.installed("sharded").keys() & islands.installed("plain").keys()

    islands.wait("versions in both", lambda: len({key for key in both() if key[1] > 2}) > 6)
    islands.wait_for_all(["sharded"])
    sharded, plain = islands.installed("sharded"), islands.installed("plain")
    common = sharded.keys() & plain.keys()  # the plain one is still training
    assert {key: sharded[key] for key in common} == {key: plain[key] for key in common}
    first, second = islands.ends("sharded")
    assert first["steps"] == second["steps"], "told to leave, all leave after the same step"
    assert first["progress"] == second["progress"] > 0
    assert first["version"] == second["version"] > 0


@pytest.mark.parametrize(
    ("islands", "how"),
    [
        ({"protocol": {"receipt": "keep"}}, "ddp"),
        ({"protocol": {"receipt": "overwrite"}}, "hsdp"),
        ({"protocol": {"unmerged": "drop"}}, "mesh"),
    ],
    indirect=["islands"],
)
@pytest.mark.slow
@pytest.mark.extended
def test_four_processes_of_a_learner_have_the_same_model(islands: Islands, how: str) -> None:
    islands.start_ranks("four", how, 4)
    islands.wait("a merge of its own", lambda: max(islands.versions()) > 2)
    islands.wait_for_all(["four"])
    ends = islands.ends("four")
    assert len(ends) == 4
    assert len({each["model"] for each in ends}) == 1
    assert len({(each["steps"], each["progress"]) for each in ends}) == 1
    num_groups = 2 if how == "mesh" else 4
    assert ends[0]["tokens"] == ends[0]["steps"] * 8 * num_groups, "counted once per group"


@pytest.mark.slow
@pytest.mark.parametrize("islands", [{"run": {"num_streams": 2}}], indirect=True)
def test_processes_of_a_learner_share_one_stream(islands: Islands) -> None:
    islands.start_ranks("two", "streams", 2)
    islands.wait("a merge", lambda: max(islands.versions()) > 1)
    islands.wait_for_all(["two"])
    assert sorted(each["remainders"] for each in islands.ends("two")) == [[0], [1]]


@pytest.mark.parametrize(
    "islands", [{"run": {"budget_tokens": 2000, "data": "iid"}}], indirect=True
)
@pytest.mark.slow
def test_every_process_has_the_final_parameters(islands: Islands) -> None:
    assert islands.invite is not None
    port = islands.invite.addresses[0].port
    islands.start_island("plain")
    for name in ("plain", "syncer"):
        with islands.processes.pop(name) as process:
            assert process.wait(LIMIT_S) == 0, islands.logs()
    islands.start_syncer(new=False, port=port)
    islands.start_ranks("late", "fsdp", 2)
    for name in ("late-0", "late-1"):
        with islands.processes.pop(name) as process:
            assert process.wait(LIMIT_S) == 0, islands.logs()
    first, second = islands.ends("late")
    assert first["steps"] == second["steps"] == 1 and first["model"] == second["model"]


@pytest.mark.slow
def test_error_in_one_process_is_raised_in_all(islands: Islands) -> None:
    record = islands.home / "refused.jsonl"
    islands.start_each([str(REFUSED), str(islands.home / "run.invite"), str(record)], "both", 2)
    for name in ("both-0", "both-1"):
        with islands.processes.pop(name) as process:
            assert process.wait(LIMIT_S) == 0, islands.logs()
    said: dict[str, set[str]] = {}
    for reason, text in islands.records("refused"):
        said.setdefault(reason, set()).add(text)
    assert all("set GLOO_SOCKET_IFNAME" in each for each in said.pop("no_interface"))
    assert all(len(texts) == 1 for texts in said.values()), said
    for reason, part in {
        "another_name": "must use the same name",
        "no_name": "process 1: a multi-process site needs a name",
        "another_width": "process 1: this process has a different model than rank 0: 0.weight is",
        "another_dtype": "0.weight is a bfloat16 matrix of shape [8, 4] in this process, but a fl",
        "frozen_in_one": "2.weight is frozen in this process, but a float32 matrix",
        "stages": "For a pipeline, pass atoll.SplitModel",
        "halves": "2.weight has different values in the processes 0 and 1",
        "optimizer_from_before": "made after fully_shard",
        "optimizer_of_another": "AdamW trains none of the model's tensors",
        "no_invite": "nowhere doesn't exist",
        "one_call_more": "(optimizer steps taken: [7, 6]): every process of a site",
    }.items():
        assert part in said[reason].pop(), reason


@pytest.mark.slow
def test_learner_can_restart_with_another_number_of_processes(islands: Islands) -> None:
    islands.start_ranks("ann", "fsdp", 2)
    files = [islands.home / f"ann.{rank}.model/0.safetensors" for rank in range(2)]
    islands.wait("merges", lambda: max(islands.versions()) > 1)
    islands.wait("both files", lambda: all(file.exists() for file in files))
    for rank in range(2):
        islands.kill(f"ann-{rank}")
    for how, size in (("fsdp", 2), ("ddp", 3)):
        before, num_ends = max(islands.versions()), len(islands.ends("ann"))
        islands.start_ranks("ann", how, size)
        islands.wait("merges of its own", lambda b=before: max(islands.versions()) > b + 1)  # type: ignore[misc]
        islands.wait_for_all(["ann"])
        islands.stop_file.unlink()
        ends = islands.ends("ann")[num_ends:]
        assert [each["warms_up"] for each in ends] == [True] * size, islands.logs()
        assert ("another number of processes" in islands.logs()) == (size == 3)


@pytest.mark.slow
@pytest.mark.parametrize("killed", [0, 1])
def test_learner_restarts_if_one_of_its_processes_is_killed(islands: Islands, killed: int) -> None:
    """Only process 0 is connected to the syncer. Process 1 gets everything from it."""
    islands.start_ranks("ann", "fsdp", 2)
    islands.start_island("bob")
    islands.wait("merges of both", lambda: len(merged_now(islands)) == 2)
    islands.kill(f"ann-{killed}")
    with islands.processes.pop(f"ann-{1 - killed}") as left:
        assert left.wait(LIMIT_S) != 0, "what is left of it can't go on, and must not hang"
    before = max(islands.versions())
    islands.wait("merges without it", lambda: min(islands.versions()) > before)
    islands.start_ranks("ann", "fsdp", 2)
    islands.wait("merges of both again", lambda: len(merged_now(islands)) == 2)
    islands.wait_for_all(["ann"])
    first, second = islands.ends("ann")
    assert first["model"] == second["model"] and first["steps"] == second["steps"]


@pytest.mark.slow
def test_frozen_process_only_stops_its_own_learner(
    islands: Islands,
) -> None:
    islands.start_ranks("ann", "ddp", 2)
    islands.start_island("bob")
    islands.wait("merges of both", lambda: len(merged_now(islands)) == 2)
    frozen = islands.processes["ann-1"]
    os.kill(warm.fork_of(frozen.pid), signal.SIGSTOP)

    def await_merges() -> None:
        before = max(islands.versions())
        islands.wait("merges without it", lambda: min(islands.versions()) > before + 2)

    await_merges()  # the reports of its last steps may still be on their way
    steps = islands.status()["learners"]["ann"]["step"]
    await_merges()
    assert islands.status()["learners"]["ann"]["step"] <= steps + 2
    os.kill(warm.fork_of(frozen.pid), signal.SIGCONT)
    islands.wait("steps", lambda: islands.status()["learners"]["ann"]["step"] > steps + 20)
    islands.wait("merges of both again", lambda: len(merged_now(islands)) == 2)
    islands.wait_for_all(["ann"])
    first, second = islands.ends("ann")
    assert first["model"] == second["model"] and first["steps"] == second["steps"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("dies in receive_into", "processes has died|Connection (closed|reset)"),
        ("dies in send", "processes has died|Connection (closed|reset)"),
        ("crashes in prepare", "in process 1: MemoryError: no memory for this tile"),
        ("evaluation", "processes has died|Connection (closed|reset)"),
    ],
)
def test_process_that_fails_in_the_middle_of_an_operation_stops_all_with_the_cause(
    islands: Islands, monkeypatch: pytest.MonkeyPatch, fault: str, cause: str
) -> None:
    monkeypatch.setenv("FAULT", fault)
    islands.start_ranks("ann", "ddp", 2)
    for rank in range(2):
        with islands.processes.pop(f"ann-{rank}") as process:
            assert process.wait(LIMIT_S) != 0
    assert re.search(cause, (islands.home / "ann-0.log").read_text()), islands.logs()


@pytest.mark.slow
@pytest.mark.parametrize("method", ["encode", "prepare"])
@pytest.mark.extended
def test_slow_process_only_delays_the_jobs(
    islands: Islands, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    monkeypatch.setenv("FAULT", f"dawdles in {method}")
    islands.start_ranks("ann", "fsdp", 2)
    islands.wait("merges", lambda: min(islands.versions()) > 3, LIMIT_S)
    islands.wait_for_all(["ann"])
    first, second = islands.ends("ann")
    assert first["model"] == second["model"] and first["version"] == second["version"] > 6


def merged_now(islands: Islands) -> dict[str, int]:
    """The learners in the newest versions, and in how many fragments each is."""
    learners = islands.status().get("learners", {})
    return {name: each["merged_in"] for name, each in learners.items() if each["merged_in"]}
