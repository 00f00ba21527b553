"""A run takes its length from its founders' jobs, and only the user makes it longer."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.messages import LearnerReport, News
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import INITIAL, TRAINING
from atoll.core.syncer.core import SyncerCore
from atoll.simulator.payload import Payload
from pair import sail


def epochs_of(digest: str, num_rows: int, epochs: float = 3, **facts: Any) -> Job:
    """Batches of 8."""
    facts = {"source": "x"} | facts
    data = Data(8, -(-num_rows // 8), num_rows, "indexed", digest, **facts)
    return Job(data, epochs=epochs, learning_rate=1e-4, clipping=1.0)


def steps_of(steps: int, batch_size: int = 8, **facts: Any) -> Job:
    return Job(Data(batch_size), steps=steps, **facts)


REEFS, DESERTS = epochs_of("reefs", 800), epochs_of("deserts", 400)
NAMED_DESERTS = epochs_of("deserts", 400, source="y")


class Run:
    """A syncer's core whose records reach the disk at once, unless `is_slow`."""

    def __init__(self, M: int = 2, **run: Any) -> None:
        self.core = SyncerCore(ProtocolSettings(M=M), RunSettings("r", "l", **run))
        self.records: list[fx.Persist] = []
        self.news: dict[str, News] = {}
        self.is_slow = False

    def tell(self, event: ev.SyncerEvent) -> None:
        for effect in self.core.handle(0.0, event):
            if isinstance(effect, fx.Persist):
                self.records.append(effect)
                if not self.is_slow:
                    self.tell(ev.Persisted(effect.number))
            elif isinstance(effect, fx.Send) and effect.message.refused != "replaced":
                self.news[effect.message.learner] = effect.message

    def join(self, name: str, job: Job | None) -> News:
        self.crash(name)
        plan = Plan.of(job, self.core.settings.M) if job else None
        self.tell(LearnerReport(name, f"p{len(self.records)}", "l", 1, plan=plan))
        return self.news.get(name)

    def crash(self, name: str) -> None:
        if member := self.core.state.roster.members.get(name):
            self.tell(ev.Disconnected(name, member.process, "it crashed"))

    def train(self, name: str) -> Run:
        member = self.core.state.roster.members[name]
        self.tell(LearnerReport(name, member.process, "l", 2, member.incarnation, step=1, tokens=8))
        return self

    @property
    def steps(self) -> int:
        """The length, which has to be the same after a restart of the syncer."""
        restarted = SyncerCore(self.core.settings, self.core.run)
        for each in self.records:
            restarted.handle(0.0, ev.RecordRecovered(each.number, each.kind, each.fields))
        assert restarted.state.workload.length == self.core.state.workload.length
        return self.core.status()["budget_steps"]


def begun(job: Job, **run: Any) -> Run:
    found = Run(**run)
    for name in "ab":
        found.join(name, job)
    return found.train("a")


# ---------------------------------------------------------------- whose data adds up


@pytest.mark.parametrize(
    ("other", "run"),
    [
        (NAMED_DESERTS, {}),
        (epochs_of("", 400, source="y"), {}),
        (DESERTS, {"data": "own"}),
        (DESERTS, {"data": "iid"}),
        (DESERTS, {"shares": {"a": 2.0}}),
    ],
)
@pytest.mark.parametrize("M", [2, 4], ids=["late", "at the start"])
def test_declared_data_adds_up_and_the_same_counts_once(
    other: Job, run: dict[str, Any], M: int
) -> None:
    found = Run(M, **run)
    jobs = {
        "a": REEFS,
        "b": REEFS,
        "c": other,
        "d": None,
        "e": other if other.data.digest else None,
    }
    assert [found.join(*each).run.budget for each in jobs.items()] == [300, 300, 450, 450, 450]
    assert found.steps == 450 and found.news["a"].run.adds_up and not found.news["a"].warning


def test_same_data_under_two_names_counts_once() -> None:
    run = Run()
    run.join("a", REEFS)
    assert run.join("b", epochs_of("reefs", 800, source="y")).run.budget == 300


@pytest.mark.parametrize(
    ("other", "how"),
    [
        (epochs_of("less", 799), "800 samples at a, but 799 at b"),
        (epochs_of("split", 800), "both have 800 samples, but other ones"),
        (epochs_of("by-hand", 400, source=""), "800 samples at a, but 400 at b"),
    ],
)
def test_undeclared_data_stops_all_sites_at_the_start(other: Job, how: str) -> None:
    run = Run()
    run.join("a", REEFS)
    run.join("b", other)
    for news in run.news.values():
        assert news.refused == "other_data" and news.final
        assert how in news.why and 'data = "own"' in news.why
    assert not run.core.state.roster.everybody() and run.steps == 300


def test_sites_that_ask_at_the_same_moment_are_compared_too() -> None:
    run = Run()
    run.is_slow = True
    run.join("a", REEFS)
    assert run.join("b", DESERTS) is None
    run.is_slow = False
    run.tell(ev.Persisted(run.records[0].number))
    assert run.join("b", DESERTS).refused == run.news["a"].refused == "other_data"


@pytest.mark.parametrize("name", ["b", "new"])
def test_later_only_the_site_with_other_data_stops(name: str) -> None:
    run = begun(REEFS)
    assert run.join(name, DESERTS).refused == "other_data"
    assert not run.news["a"].refused and run.steps == 300


@pytest.mark.parametrize(
    ("other", "run", "steps"),
    [
        (epochs_of("augmented", 800, is_stable=False), {}, 300),
        (epochs_of("", 800), {}, 300),
        (epochs_of("less", 799), {"data": "same"}, 300),
        (DESERTS, {"budget_steps": 70}, 70),
        (replace(DESERTS, epochs=0, steps=200), {}, 300),
    ],
    ids=["unstable rows", "unreadable rows", "said to be the same", "--steps", "max_steps"],
)
def test_other_data_that_does_not_lengthen_the_run_is_let_in(
    other: Job, run: dict[str, Any], steps: int
) -> None:
    found = Run(**run)
    found.join("a", REEFS)
    assert not found.join("b", other).refused and found.steps == steps


def test_rows_are_handed_out_to_sites_that_are_said_to_have_the_same() -> None:
    run = Run(data="same")
    assert all(run.join(name, epochs_of(name, 800)).run.lease_items for name in "ab")


def test_guest_waits_for_the_length_and_neither_changes_it_nor_stops_anybody() -> None:
    run = Run()
    run.tell(ev.Invited("g", True, 0))
    news = run.join("g", DESERTS)
    assert news.refused and not news.final
    run.join("a", REEFS)
    assert run.join("g", DESERTS).run.budget == 300
    assert not run.join("b", REEFS).refused and not run.news["a"].refused


# ---------------------------------------------------------------- who changes the length


def test_founder_that_reads_the_most_rows_sets_the_length_and_the_step() -> None:
    run = Run()
    run.join("a", steps_of(40))
    news = run.join("b", steps_of(40, batch_size=16))
    assert (run.core.state.workload.length.work_in_configs, news.run.budget) == (640, 40)


@pytest.mark.parametrize("run", [{}, {"budget_steps": 40}])
@pytest.mark.parametrize(
    ("name", "job"),
    [("new", steps_of(40, 64)), ("new", steps_of(80)), ("b", steps_of(40, 64))],
    ids=["a larger machine", "a longer config", "a larger machine under an old name"],
)
def test_later_site_changes_neither(run: dict[str, int], name: str, job: Job) -> None:
    found = begun(steps_of(40), **run)
    for _ in range(2):  # also after its restart
        found.join(name, job)
        assert found.steps == 40 and found.core.state.workload.length.total(found.core.run) == 320


JOBS = [REEFS, DESERTS, replace(REEFS, data=replace(REEFS.data, batch_size=64, num_batches=13))]


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("bcd"), st.sampled_from([*JOBS, None, "crash"]))))
def test_nobody_changes_a_run_in_which_a_founder_trains(events: list[tuple[str, Any]]) -> None:
    run = begun(REEFS)
    for name, job in events:
        run.crash(name) if job == "crash" else run.join(name, job)
    assert (run.steps, run.core.state.workload.length.work_in_configs) == (300, 2400)
    assert not run.news["a"].refused


class Larger(Payload):
    def plan(self, learner: str) -> Plan:
        return Plan.of(Job(Data(16 if learner == "c" else 8, digest="same"), steps=1000))


@pytest.mark.parametrize(("comes_s", "rows"), [(60, 16_000), (200, 8000)])
def test_expected_site_is_only_a_founder_while_the_run_waits(comes_s: int, rows: int) -> None:
    run = sail([1.0, 1.0, 1.0], run={"budget_tokens": 0}, M=3)
    run.world.payload = Larger()
    run.go(0.001)["c"].kill()
    before = run.go(comes_s).syncer.status()["share_trained"]
    run["c"].revive()
    assert run.go(5).syncer.state.workload.length.work_in_configs == rows
    assert (run.syncer.status()["share_trained"] > before) == (rows == 8000)


def test_user_lengthens_a_run_by_editing_its_config() -> None:
    run = begun(steps_of(40))
    assert run.join("a", steps_of(80, batch_size=64)).run.budget == 80
    assert run.steps == 80 and run.core.state.workload.length.work_in_configs == 640, (
        "steps keep their size"
    )


def test_user_can_give_all_sites_more_data() -> None:
    run = begun(REEFS)
    run.crash("b")
    assert run.join("a", epochs_of("more", 1600)).run.budget == 300, "b may only be cut off"
    news = run.join("b", epochs_of("more", 1600))
    assert news.run.budget == 600 and news.run.lease_items


def test_stranger_changes_nothing_while_the_founders_are_away() -> None:
    run = begun(steps_of(40))
    for name in "ab":
        run.crash(name)
    assert run.join("new", steps_of(80)).run.budget == 40


def test_sites_share_their_data_once_the_user_has_fixed_it() -> None:
    run = Run()
    run.join("a", epochs_of("one-split", 800))
    assert run.join("b", epochs_of("another", 800)).refused
    assert all(run.join(name, REEFS).run.lease_items for name in "ba") and run.steps == 300


def test_user_can_take_back_that_the_commands_name_different_data() -> None:
    run = Run()
    run.join("a", REEFS)
    assert run.join("b", NAMED_DESERTS).run.budget == 450
    state = run.train("a").core.state
    run.core = SyncerCore.restore(run.core.settings, replace(run.core.run, data="same"), state)
    assert run.join("b", NAMED_DESERTS).run.budget == 300


@pytest.mark.parametrize("name", ["a", "new"])
def test_only_a_longer_config_reopens_a_run_that_has_ended(name: str) -> None:
    run = Run()
    run.join("a", REEFS)
    run.tell(ev.StopAsked("enough"))
    assert run.join("a", REEFS).phase == run.join("late", NAMED_DESERTS).phase == ENDED
    assert run.join("late", replace(REEFS, epochs=2)).phase == ENDED
    news = run.join(name, replace(REEFS, epochs=6))
    assert (news.phase, news.run.budget) == (INITIAL, 600), "it was stopped before version 0"


def test_trainer_beside_a_whole_loop_ends_the_run_whichever_comes_first() -> None:
    jobs = [steps_of(40), steps_of(99, ends_itself=True)]
    for order in (jobs, jobs[::-1]):
        run = Run()
        for name, job in zip("ab", order, strict=True):
            run.join(name, job)
        length = run.core.state.workload.length
        assert length.total(run.core.run) == 320 and not length.loops_end_the_run(run.core.run)


def test_first_sites_checkpoint_leaves_only_the_rest_to_train() -> None:
    run = Run()
    for name, batch_size in (("a", 8), ("b", 16)):
        news = run.join(name, steps_of(200, batch_size, steps_done=180))
        assert (news.run.done, news.run.skipped, run.steps) == (0.9, 180, 200)
    assert "about 10 per site, for the last 20 of the run's 200" in "".join(
        run.core.status()["changes"]
    )
    run.train("a").join("a", steps_of(200, steps_done=195))
    assert run.join("b", steps_of(400, 16)).run.skipped == 180


def test_checkpoint_only_counts_if_the_run_begins_with_its_weights() -> None:
    run = Run()
    run.join("a", steps_of(200, steps_done=180))
    run.crash("a")
    run.join("b", steps_of(200))
    run.tell(ev.RetireAsked("a"))
    for fragment in range(run.core.settings.P):
        run.tell(ev.InitialStored(fragment, "digest"))
    assert (run.core.state.phase, run.core.state.workload.length.work_in_checkpoint, run.steps) == (
        TRAINING,
        0,
        200,
    )


def test_checkpoint_has_seen_nothing_of_another_sites_data() -> None:
    run = Run()
    run.join("a", replace(REEFS, steps_done=270))
    assert run.join("b", NAMED_DESERTS).run.skipped == 270


def test_checkpoint_of_a_restarted_site_skips_nothing() -> None:
    run = Run()
    run.join("a", steps_of(200))
    assert run.train("a").join("a", steps_of(200, steps_done=50)).run.skipped == 0


# ---------------------------------------------------------------- what people are told


def test_first_learner_without_a_length_is_told_the_fix() -> None:
    news = Run().join("a", None)
    assert news.final and "--steps" in news.why


def test_sites_are_told_if_their_configs_differ_or_have_changed() -> None:
    run = Run()
    run.join("a", REEFS)
    run.join("b", replace(REEFS, learning_rate=2e-4, clipping=0.0))
    for text in (run.news["a"].warning, run.news["b"].warning, run.core.status()["remark"]):
        assert "learning rate is 0.0001 at a, but 0.0002 at b; gradient clipping is 1 at a" in text
    news = run.join("b", REEFS)
    assert "config has changed: the learning rate is 0.0001 now, but 0.0002 before" in news.warning
    assert "differ" not in run.core.status()["remark"]
