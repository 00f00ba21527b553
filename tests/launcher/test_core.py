"""The decisions of `atoll up`, without a clock or a machine."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.launcher.actions import Action, Fail, Observation, PartAction, Show
from atoll.launcher.config.sites import SiteTable
from atoll.launcher.core import EXIT_CODES, UNREACHABLE_S, LaunchCore
from atoll.launcher.health import STALE_S
from atoll.launcher.known_run import SILENT_S, KnownRun
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.node.state import NodeState
from atoll.launcher.timeouts import ANSWER_S
from atoll.launcher.what_to_start import parts_to_start, unreported_finishes

RUNNING = PartState("running", node=NodeState("running", has_stepped=True))
LOADING = PartState("running", node=NodeState("starting"))
OVER = RUNNING._replace(phase="over")
FAILED = RUNNING._replace(phase="failed")
SENT_HOME = PartState("failed", node=NodeState("running", has_stepped=True, is_sent_home=True))
PLACES = {"syncer": "here", "a": "here", "b": "ssh://box"}


class Up:
    """A core that has just started a syncer and two sites. The test says what is seen."""

    def __init__(self, stage: Any) -> None:
        parts = {name: Part("reef", SiteTable(name=name, on=on)) for name, on in PLACES.items()}
        self.states = dict.fromkeys(parts, RUNNING)
        self.core = LaunchCore(KnownRun(parts, states=dict(self.states), started=list(parts)))
        self.core.stage = stage
        if stage == "sites":
            self.core.await_sites(0.0)
        self.now_s, self.silent_s, self.silent = 0.0, 0.0, set[str]()

    def see(self, after_s: float = 1.0, status: Any = None, **states: PartState) -> list[Action]:
        self.now_s += after_s
        self.states |= states
        answers = dict.fromkeys({*PLACES.values()} - self.silent, self.states)
        errors = dict.fromkeys(self.silent, "no route")
        why_silent = "" if status else "refused"
        self.silent_s = 0.0 if status else self.silent_s + after_s
        status = status or {}
        seen = Observation(self.now_s, status, why_silent, answers, errors, self.silent_s)
        return self.core.handle(seen)


def status(phase: str = "training", *stepped: str, **more: Any) -> Any:
    learners = {name: {"process": "new", "step": 1} for name in stepped}
    outcome = {"ended": "complete", "suspended": "suspended"}.get(phase)
    usual = {"epoch": 1, "finished": [], "given_up": [], "outcome": outcome}
    return {"phase": phase, "learners": learners, "health": {"why": ""}, **usual, **more}


def test_only_parts_that_are_not_running_as_wanted_are_due() -> None:
    known = Up("syncer").core.known
    known.states = {name: PartState("running", part.stamp) for name, part in known.parts.items()}
    assert parts_to_start(known) == []
    known.states["a"] = known.states["a"]._replace(phase="over")
    known.states["b"] = known.states["b"]._replace(stamp="older")
    assert [part.name for part in parts_to_start(known)] == ["b"]
    del known.states["syncer"]
    assert [part.name for part in parts_to_start(known)] == ["syncer", "a", "b"]


def test_syncer_may_take_long_to_start_but_not_to_answer() -> None:
    up = Up("syncer")
    assert up.see(syncer=LOADING) == up.see(10 * ANSWER_S) == []
    assert up.see(syncer=RUNNING) == []
    (failure,) = up.see(ANSWER_S + 1)
    assert isinstance(failure, Fail) and "refused" in failure.why


def test_sites_are_awaited_until_they_step_or_are_queued() -> None:
    up = Up("sites")
    assert up.see(1, status("training", "a"), b=LOADING)[-1] == PartAction("show_start", "b")
    actions = up.see(1, status("training", "a", changes=["rate"]), b=PartState("waiting"))
    assert up.core.stage == "following"
    assert isinstance(actions[-1], Show) and actions[-1].lines == "rate"


@pytest.mark.parametrize(
    "state",
    [
        PartState("failed"),
        PartState("running", node=NodeState("restarting", num_crashes=1)),
        PartState("running", node=NodeState("unreachable")),
    ],
)
def test_site_that_cannot_start_ends_the_command(state: PartState) -> None:
    assert Fail("b") in Up("sites").see(UNREACHABLE_S + 1, status(), b=state)


def test_refused_site_is_a_failed_start_even_if_the_syncer_hears_of_it_first() -> None:
    up, suspended = Up("sites"), status("suspended", given_up=["a", "b"])
    up.see(1, suspended, a=LOADING, b=LOADING)
    assert Fail("b") in up.see(1, suspended, b=PartState("failed"))


def test_site_that_fails_after_it_has_trained_is_shown_once_and_the_run_goes_on() -> None:
    up = Up("following")
    actions = up.see(1, status(), b=FAILED)
    assert actions == [PartAction("show_failure", "b"), PartAction("give_up", "b")]
    assert up.see(1, status()) == []


def test_problem_of_several_sites_is_explained_once() -> None:
    known, problem = Up("following").core.known, problems.SameBatches("a", "b")
    first, second = (known.explain_once(problems.encode(problem), name) for name in "ab")
    assert first == explain(problem, Audience("up", known.repeat))
    assert second and first not in second


def test_run_that_the_syncer_has_stopped_gets_one_message_with_advice_for_up() -> None:
    up, problem = Up("sites"), problems.SameBatches("a", "b")
    up.core.notices.show_events_after(0.0)
    stopped = status(stopped_why="by hand", stopped_problem=problems.encode(problem))
    stopped["events"] = [(1.0, "stopped", "", "the same problem")]
    why = f"the run is stopped: {explain(problem, Audience('up', up.core.known.repeat))}"
    assert up.see(1, stopped, a=FAILED, b=FAILED) == [Fail("", why)]


def test_every_crash_is_shown() -> None:
    up = Up("following")
    for num_crashes in (1, 2):
        state = PartState("running", node=NodeState("restarting", num_crashes=num_crashes))
        assert up.see(1, status(), b=state) == [PartAction("show_crash", "b")]
        assert up.see(1, status()) == []


def test_end_is_judged_by_a_status_that_is_newer_than_the_last_sites_end() -> None:
    up = Up("following")
    assert up.see(1, status(), a=OVER, b=PartState("stopped")) == []
    assert up.core.places_to_poll(up.now_s, {"here": 60.0}) == ["here"]
    assert up.see(1, status("ended")) == [PartAction("show_results", "a")]
    assert up.core.stage == "over"


@pytest.mark.parametrize(
    ("state", "last", "code"),
    [
        (OVER, status("ended"), 0),
        (OVER, status("ended", outcome="incomplete"), 4),
        (SENT_HOME, status("ended"), 0),
        (SENT_HOME, status("suspended"), 3),
        (PartState("waiting"), status("suspended"), 3),
        (PartState("stopped"), status(), 3),
    ],
)
def test_exit_code_is_the_runs_outcome(state: PartState, last: Any, code: int) -> None:
    up = Up("following")
    for _ in range(2):
        actions = up.see(1, last, a=state, b=state)
    assert up.core.stage == "over" and EXIT_CODES[up.core.outcome] == code
    assert not any(isinstance(action, Fail) for action in actions)


def test_run_that_is_over_without_a_status_is_not_called_complete() -> None:
    up = Up("following")
    for _ in range(2):
        up.see(1, a=OVER, b=OVER, syncer=OVER)
    assert up.core.stage == "over" and EXIT_CODES[up.core.outcome] != 0


def test_complete_run_is_an_error_if_every_command_has_failed() -> None:
    up = Up("following")
    up.see(1, status(), a=FAILED, b=FAILED)
    assert isinstance(up.see(1, status("ended"))[0], Fail)


def test_syncer_is_told_of_a_loop_that_has_ended_while_it_was_away() -> None:
    up = Up("following")
    done = PartState("over", node=NodeState("running", has_stepped=True, finished_steps=9))
    assert up.see(1, status(finished=["b"]), a=done, b=done) == [PartAction("finish", "a")]
    assert up.see(1, status(finished=["a", "b"])) == [] and up.core.stage == "following"


def test_finished_site_starts_again_if_no_other_is_left_to_train_the_rest() -> None:
    known = Up("syncer").core.known
    known.states = {name: PartState("over", part.stamp) for name, part in known.parts.items()}
    assert parts_to_start(known) == []
    known.states["syncer"] = known.states["syncer"]._replace(phase="running")
    assert [part.name for part in parts_to_start(known)] == ["a", "b"]


def test_finished_site_starts_again_in_a_suspended_run_while_another_is_queued() -> None:
    known = Up("syncer").core.known
    known.states = {name: PartState("running", part.stamp) for name, part in known.parts.items()}
    known.states["a"] = known.states["a"]._replace(phase="over", node=NodeState(finished_steps=9))
    known.states["b"] = known.states["b"]._replace(phase="waiting")
    known.status = status("training")
    assert parts_to_start(known) == []
    assert unreported_finishes(known, [known.parts["a"]]) == [PartAction("finish", "a")]
    known.status = status("suspended")
    assert parts_to_start(known) == [known.parts["a"]]


def test_syncer_that_is_restarting_is_awaited_because_the_run_may_be_complete() -> None:
    up = Up("following")
    up.see(1, status("training"))
    for _ in range(3):
        up.see(2 * ANSWER_S, a=OVER, b=OVER)
    up.see(1, status("ended"))
    assert up.core.outcome == "complete"


def test_late_site_is_stopped_after_the_end_but_not_because_of_old_news() -> None:
    up = Up("following")
    up.see(1, status(), b=LOADING)
    up.silent = {"ssh://box"}
    assert up.see(1, status("ended")) == []
    up.silent = set()
    assert up.see(1, status("ended")) == [PartAction("stop", "b")]


def test_silent_place_is_awaited_until_the_run_has_ended() -> None:
    up = Up("following")
    up.silent = {"ssh://box"}
    assert up.see(1, status(), a=OVER) == []
    assert [type(action) for action in up.see(SILENT_S + 1, status())] == [Show]
    assert up.see(1, status()) == up.see(1, status("ended")) == []
    assert up.see(1, status("ended")) == [PartAction("show_results", "a")]


def test_run_whose_syncers_machine_is_gone_is_unknown_until_the_other_sites_have_ended() -> None:
    up = Up("following")
    up.see(1, status())
    up.silent = {"here"}
    up.see(STALE_S + 1)
    assert up.core.known.status["health"]["state"] == "unknown"
    assert not any(isinstance(action, Fail) for action in up.see(SILENT_S + 1))
    assert isinstance(up.see(1, b=FAILED)[-1], Fail)
