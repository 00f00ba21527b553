"""A loop with `leave_on`: SIGTERM ends it in order, and its remaining work is sent."""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

import atoll
from atoll.common.observe.tape.read import read_tapes
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.learner.errors import JoinError
from atoll.learner.learner import Learner
from learner.scripted_syncer import ScriptedSyncer, greet
from learner.test_learner import LIMIT_S, SETTINGS, SOON, begin_with, tiny, train

HEARS = replace(SOON, leave_on=(signal.SIGUSR1,))


@pytest.fixture
def syncer() -> Iterator[ScriptedSyncer]:
    made = ScriptedSyncer(SETTINGS)
    made.on_hello = greet
    begin_with(made, tiny(1))
    yield made
    made.close()


def test_step_returns_false_after_sigterm_and_the_last_work_is_sent(
    syncer: ScriptedSyncer,
) -> None:
    before = signal.getsignal(signal.SIGUSR1)
    model = tiny()
    with atoll.join(model, invite=syncer.invite, name="ann", options=HEARS) as learner:
        train(model)
        assert learner.step(tokens=10)
        os.kill(os.getpid(), signal.SIGUSR1)
        train(model)
        assert not learner.step(tokens=10)
    assert {said["pseudo_gradient"]["end_token"] for said in syncer.commits.values()} == {20}
    left = syncer.heard[-1]
    assert left.leaving == "it received SIGUSR1"
    assert learner.why_over.startswith(left.leaving)
    assert signal.getsignal(signal.SIGUSR1) is before, "the handler is as it was"


def after_ctrl_c(syncer: ScriptedSyncer, interrupt: Callable[[Learner], object]) -> Learner:
    """A learner whose loop was interrupted after its first step."""
    model = tiny()
    learner = atoll.join(model, invite=syncer.invite, name="ann", options=SOON)
    try:
        with learner:
            train(model)
            learner.step(tokens=10)
            interrupt(learner)
    except KeyboardInterrupt:
        return learner
    raise AssertionError("the loop wasn't interrupted")


def press_ctrl_c(*_: object) -> None:
    signal.raise_signal(signal.SIGINT)


def test_ctrl_c_in_a_loop_sends_its_last_work(syncer: ScriptedSyncer) -> None:
    after_ctrl_c(syncer, press_ctrl_c)
    assert {said["pseudo_gradient"]["end_token"] for said in syncer.commits.values()} == {10}
    left = syncer.heard[-1]
    assert left.leaving == "its loop raised KeyboardInterrupt"


def test_a_second_ctrl_c_ends_a_learner_that_sends_its_last_work(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = threading.Lock()  # both fragments may be committed at the same time

    def press_again(_method: str, path: str) -> None:
        if path.endswith("commit"):
            syncer.open.clear()  # from now on it answers nothing
            if first.acquire(blocking=False):
                press_ctrl_c()
            syncer.open.wait()

    monkeypatch.setattr(syncer, "rule_for", press_again)
    learner = after_ctrl_c(syncer, press_ctrl_c)
    assert "ran out of time" not in learner.why_over
    assert "atoll-driver" not in {thread.name for thread in threading.enumerate()}


def test_work_of_a_model_that_ctrl_c_left_half_changed_is_not_sent(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt_the_install(learner: Learner) -> None:
        with monkeypatch.context() as patched:
            patched.setattr(learner._runtime._processes, "cross_boundary", press_ctrl_c)
            learner.step(tokens=10)
            time.sleep(LIMIT_S)

    after_ctrl_c(syncer, interrupt_the_install)
    assert not syncer.commits


def test_signals_are_only_handled_on_request(syncer: ScriptedSyncer) -> None:
    before = signal.getsignal(signal.SIGTERM)
    with atoll.join(tiny(), invite=syncer.invite, name="ann", options=SOON):
        assert signal.getsignal(signal.SIGTERM) is before


def test_only_the_main_thread_can_handle_signals(syncer: ScriptedSyncer) -> None:
    raised: list[BaseException] = []

    def elsewhere() -> None:
        try:
            atoll.join(tiny(), invite=syncer.invite, name="ann", options=HEARS)
        except JoinError as error:
            raised.append(error)

    thread = threading.Thread(target=elsewhere)
    thread.start()
    thread.join(20.0)
    assert raised and "main thread" in str(raised[0])


def test_failed_join_leaves_no_learner_behind(syncer: ScriptedSyncer) -> None:
    nobody_hears_it = replace(SOON, leave_on=(signal.SIGKILL,))
    with pytest.raises(OSError, match="Invalid argument"):
        atoll.join(tiny(), invite=syncer.invite, name="ann", options=nobody_hears_it)
    assert "atoll-driver" not in {thread.name for thread in threading.enumerate()}
    left = syncer.heard[-1]
    assert left.leaving == "it couldn't join"


def test_tape_of_a_learner_contains_its_end(syncer: ScriptedSyncer, tmp_path: Path) -> None:
    options = replace(SOON, tapes=tmp_path)
    with atoll.join(tiny(), invite=syncer.invite, name="ann", options=options) as learner:
        learner.step(tokens=10)
    (tape,) = read_tapes(tmp_path).tapes
    assert tape.ended and not tape.torn
    seen = list(tape.entries())
    assert any(isinstance(each.event, ev.LeaveAsked) for each in seen)
    assert isinstance(seen[-1].effects[-1], fx.Over)


def test_work_is_sent_although_the_step_has_outlasted_leave_s(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    options, now = replace(HEARS, leave_s=LIMIT_S), time.monotonic
    with atoll.join(tiny(), invite=syncer.invite, name="ann", options=options) as learner:
        os.kill(os.getpid(), signal.SIGUSR1)
        assert learner.notice.is_given
        monkeypatch.setattr(time, "monotonic", lambda: now() + 2 * LIMIT_S)  # a long step
        assert not learner.step(tokens=10)
    assert syncer.commits
