"""How long a learner without a syncer keeps training, and what it reports then."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
import torch
from torch import nn

import atoll
from atoll.core.events import NEVER
from atoll.core.settings import ProtocolSettings
from atoll.learner.driver import LearnerDriver
from atoll.learner.errors import JoinError
from atoll.learner.learner import Learner
from atoll.learner.site_options import SiteOptions
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from learner.scripted_syncer import ScriptedSyncer, greet

SETTINGS = ProtocolSettings(
    M=1, P=2, H=4, tau=1, receipt="keep", beat_s=0.1, silence_s=1.0, retry_s=0.05
)
LIMIT_S = 20.0
ALONE_S = 0.3


def tiny() -> nn.Module:
    torch.manual_seed(0)
    return nn.Linear(6, 8)


@pytest.fixture
def syncer() -> Iterator[ScriptedSyncer]:
    made = ScriptedSyncer(SETTINGS)
    made.on_hello = greet
    model = tiny()
    layout, tensors = Layout.from_module(model, SETTINGS.P), tensors_of(model)
    made.begin_with(layout, tensors)
    yield made
    made.close()


def joined(syncer: ScriptedSyncer, max_alone_s: float) -> Learner:
    options = SiteOptions(join_s=LIMIT_S, max_alone_s=max_alone_s)
    return atoll.join(tiny(), invite=syncer.invite, name="ann", options=options)


def steps_until(learner: Learner, until: Callable[[bool], bool]) -> None:
    deadline_s = time.monotonic() + LIMIT_S
    while not until(learner.step(tokens=10)):
        assert time.monotonic() < deadline_s, "what was waited for never came"
        time.sleep(0.002)


def num_reconnects(syncer: ScriptedSyncer) -> int:
    """Other hellos don't count: a learner that is joining repeats its own at every beat."""
    return sum(hello.incarnation > 0 for hello in syncer.hellos)


def test_learner_without_a_syncer_stops_at_its_limit(syncer: ScriptedSyncer) -> None:
    learner = joined(syncer, ALONE_S)
    assert learner.step(tokens=10) and not learner.why_over
    syncer.close()
    steps_until(learner, lambda is_on: not is_on)
    assert (
        learner.is_alone
        and "no syncer for" in learner.why_over
        and syncer.address in learner.why_over
    )
    began_s = time.monotonic()
    learner.close()
    assert time.monotonic() - began_s < LIMIT_S / 2, "there is nobody to hand anything in to"


def test_reconnecting_in_time_resets_the_limit(syncer: ScriptedSyncer) -> None:
    learner = joined(syncer, LIMIT_S)
    for number in (1, 2):
        syncer.cut_all()
        steps_until(learner, lambda _, n=number: num_reconnects(syncer) == n)  # type: ignore[misc]
        steps_until(learner, lambda _: learner._runtime._processes.driver._link_lost_at_s == NEVER)
    assert learner.step(tokens=10) and not learner.why_over and not learner.is_alone
    learner.close(0.0)


@pytest.mark.slow
def test_connection_without_any_answer_does_not_reset_the_limit(syncer: ScriptedSyncer) -> None:
    learner = joined(syncer, 10 * LIMIT_S)
    syncer.on_hello = lambda _syncer: None
    syncer.cut_all()
    steps_until(learner, lambda _: num_reconnects(syncer) == 1)
    driver = (
        learner._runtime._processes.driver
    )  # a short limit could have ended it before it reconnected
    driver._options = replace(driver._options, max_alone_s=ALONE_S)
    steps_until(learner, lambda is_on: not is_on)
    assert learner.is_alone
    learner.close(0.0)


def test_joining_without_a_syncer_waits_without_spinning(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    turns: list[object] = []
    take = LearnerDriver._dispatch
    monkeypatch.setattr(LearnerDriver, "_dispatch", lambda *given: (turns.append(0), take(*given)))
    syncer.on_hello = lambda syncer: syncer.cut_all()
    options = SiteOptions(join_s=2.0, max_alone_s=0.01)
    with pytest.raises(JoinError):
        atoll.join(tiny(), invite=syncer.invite, name="ann", options=options)
    assert len(turns) < 1000


def test_learner_without_a_limit_keeps_training(syncer: ScriptedSyncer) -> None:
    learner = joined(syncer, 0.0)
    syncer.close()
    until_s = time.monotonic() + 4 * ALONE_S
    while time.monotonic() < until_s:
        assert learner.step(tokens=10)
        time.sleep(0.01)
    learner.close(0.0)
