"""`join` and `step` with a scripted syncer."""

from __future__ import annotations

import logging
import math
import os
import random
import socket
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import atoll
from atoll.common.links import LinkBrokenError
from atoll.common.links.packets import TcpCounters
from atoll.common.protocol.invite import write_invite
from atoll.common.protocol.limits import MAX_METRICS
from atoll.core.messages import FragmentNews
from atoll.core.settings import ProtocolSettings
from atoll.core.states import TRAINING
from atoll.learner.errors import DriverDiedError, JoinError, LearnerOverError, OptimizerError
from atoll.learner.learner import Learner
from atoll.learner.site_options import SiteOptions
from atoll.learner.spot_checks import FROZEN_STEPS
from atoll.learner.transfers import FetchedVersion
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather
from atoll.tensors.published import Update
from learner.scripted_syncer import Rule, ScriptedSyncer, greet
from syncer.client import until
from tiled import Versions

SETTINGS = ProtocolSettings(
    M=1, P=2, H=4, tau=1, receipt="keep", beat_s=0.2, silence_s=1.0, retry_s=0.05
)
LIMIT_S = 20.0
SOON = SiteOptions(join_s=LIMIT_S)


def tiny(seed: int = 0) -> nn.Sequential:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 4))


def begin_with(syncer: ScriptedSyncer, model: nn.Module) -> None:
    syncer.begin_with(Layout.from_module(model, SETTINGS.P), tensors_of(model))


def flats(model: nn.Module) -> list[torch.Tensor]:
    layout = Layout.from_module(model, SETTINGS.P)
    tensors = tensors_of(model)
    return [gather(layout, fragment, tensors).clone() for fragment in range(SETTINGS.P)]


@pytest.fixture
def syncer() -> Iterator[ScriptedSyncer]:
    made = ScriptedSyncer(SETTINGS)
    made.on_hello = greet
    begin_with(made, tiny(1))
    yield made
    made.close()


@pytest.fixture
def joined(syncer: ScriptedSyncer) -> Iterator[tuple[ScriptedSyncer, nn.Module, Learner]]:
    model = tiny(0)
    learner = atoll.join(model, invite=syncer.invite, name="ann", options=SOON)
    yield syncer, model, learner
    learner.close(0.0)


def train(model: nn.Module, size: float = 0.001) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(size * torch.randn(parameter.shape))


def steps_until(learner: Learner, until: Callable[[], bool], model: nn.Module | None = None) -> int:
    """Make steps until a condition holds, or a deadline has passed."""
    deadline_s = time.monotonic() + LIMIT_S
    num_steps = 0
    while not until():
        assert time.monotonic() < deadline_s, "what was waited for never came"
        if model is not None:
            train(model)
        learner.step(tokens=10)
        num_steps += 1
        time.sleep(0.002)
    return num_steps


def call(syncer: ScriptedSyncer, fragment: int, number: int) -> None:
    syncer.say(fragments=(FragmentNews(fragment, 0, "", call=number),))


def merge(syncer: ScriptedSyncer, place: str) -> None:
    """Publish the sum of base and difference, as if there was one learner."""
    said = syncer.commits[place]["pseudo_gradient"]
    fragment = said["fragment"]
    chain = syncer.chains[fragment]
    chain.move_to(chain.published.values + syncer.values_at(place), syncer.downlink)
    syncer.publish(fragment, merged_number=said["id"]["number"])


# ---------------------------------------------------------------- joining


def test_join_installs_every_fragment(joined: tuple[ScriptedSyncer, nn.Module, Learner]) -> None:
    syncer, model, learner = joined
    for fragment, flat in enumerate(flats(model)):
        assert torch.equal(flat, syncer.chains[fragment].published.values)
    assert learner.incarnation == 1
    assert syncer.layout == Layout.from_module(model, SETTINGS.P).to_dict()


def test_optimizer_of_a_new_run_gets_no_warm_up(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "atoll.learner")
    model = tiny()
    optimizer = torch.optim.AdamW(model.parameters())
    atoll.join(model, optimizer, invite=syncer.invite, options=SOON).close(0.0)
    assert "the optimizer starts fresh, because the run is new" in caplog.text


def test_invite_by_path(syncer: ScriptedSyncer, tmp_path: Path) -> None:
    write_invite(tmp_path / "run.invite", syncer.invite)
    with atoll.join(tiny(), invite=tmp_path / "run.invite", name="bob") as learner:
        assert learner.step(tokens=1)


def test_program_without_logging_still_sees_that_it_joined(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    root, ours = logging.getLogger(), logging.getLogger("atoll")
    theirs = root.handlers
    monkeypatch.setattr(ours, "handlers", [])
    monkeypatch.setattr(root, "handlers", [])
    try:
        with atoll.join(tiny(), invite=syncer.invite, name="ann", options=SOON) as learner:
            assert f"ann joined run 'reef' at {syncer.address}" in capsys.readouterr().err
            monkeypatch.setattr(root, "handlers", theirs)  # as basicConfig would, later on
            learner.step(tokens=1)
        assert capsys.readouterr().err == ""
    finally:
        ours.setLevel(logging.NOTSET)


def test_the_token_is_in_no_log(syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "websockets.server")  # the scripted syncer's own
    caplog.set_level("DEBUG")
    with atoll.join(tiny(), invite=syncer.invite, name="ann", options=SOON) as learner:
        learner.step(tokens=1)
    assert "ann joined run" in caplog.text
    assert syncer.invite.pass_.seal not in caplog.text


def draws(syncer: ScriptedSyncer, name: str, life: int = 1) -> list[float]:
    """Random numbers after joining, in a script that uses the same seed everywhere."""
    syncer.on_hello = lambda _: greet(syncer, life)
    model = tiny()
    torch.manual_seed(1337)
    with atoll.join(model, invite=syncer.invite, name=name, options=SOON):
        loader = DataLoader(range(1000), 4, shuffle=True)  # type: ignore[arg-type]
        windows = torch.randint(1000, (4,))
        return [*windows.tolist(), *next(iter(loader)).tolist(), np.random.rand(), random.random()]


def test_every_learner_and_restart_draws_different_batches(syncer: ScriptedSyncer) -> None:
    ann, bob, again = draws(syncer, "ann"), draws(syncer, "bob"), draws(syncer, "ann", life=2)
    for one, other in ((ann, bob), (ann, again), (bob, again)):
        assert one[:4] != other[:4] and one[4:8] != other[4:8]
        assert one[8] != other[8] and one[9] != other[9]
    assert draws(syncer, "ann") == ann, "the same life of the same run draws the same"


def test_another_model_is_refused_with_the_first_difference(syncer: ScriptedSyncer) -> None:
    theirs = Layout.from_module(nn.Sequential(nn.Linear(6, 8), nn.Linear(8, 5)), SETTINGS.P)
    syncer.layout = theirs.to_dict()
    with pytest.raises(
        JoinError, match=r"1\.weight has shape \(4, 8\) in this model and \(5, 8\) in the run"
    ) as caught:
        atoll.join(tiny(), invite=syncer.invite, options=SOON)
    assert not caught.value.retryable, "a restart wouldn't help"


def test_missing_syncer_is_an_error_with_address_and_fix(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    syncer.close()
    with (
        caplog.at_level("WARNING", "atoll.learner"),
        pytest.raises(JoinError, match=r"refused.*check that `atoll syncer` is running") as caught,
    ):
        atoll.join(tiny(), invite=syncer.invite, options=SiteOptions(join_s=0.3))
    assert str(caught.value).count(syncer.address) == 1
    assert caught.value.retryable, "a restart may help"
    assert "waiting for the syncer until" in caplog.text


def test_a_learner_shows_only_what_is_for_users(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    """Whatever only Atoll's own code needs belongs in `LearnerRuntime`."""
    for_loops = {"step", "show", "scaled", "assignment", "merged", "busy", "keep_alive", "close"}
    for_data = {"batches", "streams", "data_seed"}
    state = {"name", "incarnation", "progress", "version", "loss"}
    the_end = {"is_alone", "why_over", "has_ended", "is_closed"}
    for_adapters = {"optimizers", "hooks", "notice", "run_steps", "refresh_with"}
    _, _, learner = joined
    public = {name for name in dir(learner) if not name.startswith("_")}
    assert public == for_loops | for_data | state | the_end | for_adapters


def test_join_without_a_valid_pass_fails_at_once(syncer: ScriptedSyncer) -> None:
    syncer.rules.append(Rule("GET", "settings", 401, "uninvited"))
    with pytest.raises(JoinError, match=r"another run.*copy run\.invite again"):
        atoll.join(tiny(), invite=syncer.invite, options=SOON)


@pytest.mark.parametrize(
    "strange", [{"uplink": "int2"}, {"protocol": {"H": "tidal"}}, {"seed": -1}]
)
def test_a_run_with_rules_of_another_version_is_refused(
    strange: dict[str, object], syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ScriptedSyncer, "settings", lambda _: strange)
    with pytest.raises(
        JoinError, match=r"can't use the syncer's settings.*install the same version"
    ):
        atoll.join(tiny(), invite=syncer.invite, options=SOON)


def test_a_model_without_values_is_refused_before_the_run_takes_its_layout(
    syncer: ScriptedSyncer,
) -> None:
    with pytest.raises(JoinError, match=r"0\.weight is on the meta device.*to_empty"):
        atoll.join(tiny().to("meta"), invite=syncer.invite, options=SOON)
    assert syncer.layout is None


def test_final_rejection_has_the_syncers_reason(syncer: ScriptedSyncer) -> None:
    syncer.on_hello = lambda _: syncer.say(refused="full", why="no berth is free", final=True)
    with pytest.raises(atoll.LinkError, match="no berth is free") as caught:
        atoll.join(tiny(), invite=syncer.invite, name="ann", options=SOON)
    assert not caught.value.retryable, "a restart wouldn't help"


def test_join_ends_at_the_deadline_without_version_0(syncer: ScriptedSyncer) -> None:
    syncer.chains = {}
    with pytest.raises(JoinError, match="the run's parameters didn't arrive"):
        atoll.join(tiny(), invite=syncer.invite, options=SiteOptions(join_s=0.5))


def ask_for_version_0(syncer: ScriptedSyncer) -> None:
    syncer.say(incarnation=1, initialise=True)


def test_model_with_nan_cannot_be_version_0(
    syncer: ScriptedSyncer,
) -> None:
    syncer.chains = {}
    syncer.on_hello = ask_for_version_0
    model = tiny()
    with torch.no_grad():
        model.get_parameter("1.weight")[2, 3] = torch.nan
    with pytest.raises(JoinError, match=r"1\.weight has infinite or NaN values"):
        atoll.join(model, invite=syncer.invite, name="ann", options=SOON)


def test_unconnected_processes_are_told_how_to_be_one_learner(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("WORLD_SIZE", "2")
    with atoll.join(tiny(), invite=syncer.invite, name="ann", options=SOON):
        pass
    assert "one of 2 processes" in caplog.text and "init_process_group() before" in caplog.text


@pytest.mark.parametrize("is_known", [True, False])
def test_first_learner_sends_version_0_unchanged(syncer: ScriptedSyncer, is_known: bool) -> None:
    """Even if the syncer has restarted, and only accepts the second attempt."""
    if not is_known:
        syncer.rules.append(Rule("PUT", "initial/0", 409, "not_initialiser"))
    model = tiny(5)
    mine = flats(model)
    syncer.chains = {}

    def keep(_: ScriptedSyncer, place: str) -> None:
        fragment = int(place.removeprefix("initial/"))
        tiles = Layout.from_dict(syncer.layout).tiles[fragment]
        syncer.chains[fragment] = Versions(fragment, tiles, syncer.values_at(place))
        if len(syncer.chains) == SETTINGS.P:
            for number in syncer.chains:
                syncer.publish(number)
            syncer.say(phase=TRAINING, initialise=False)

    syncer.on_hello, syncer.on_commit = ask_for_version_0, keep
    with atoll.join(model, invite=syncer.invite, name="ann", options=SOON):
        for fragment, flat in enumerate(mine):
            assert torch.equal(syncer.chains[fragment].published.values, flat)


# ---------------------------------------------------------------- merging


def test_called_fragment_is_cut_sent_merged_and_installed(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, model, learner = joined
    syncer.on_commit = merge
    train(model)  # not while it waits, or a slow upload would let the model drift away
    call(syncer, 0, 1)
    steps_until(learner, lambda: len(syncer.commits) == 1)
    train(model)
    steps_until(
        learner, lambda: learner._runtime._processes.driver.core.state.holdings[0].base == 1
    )
    assert torch.allclose(flats(model)[0], syncer.chains[0].published.values, atol=0.05)
    pseudo_gradient = syncer.commits["pseudo-gradients/ann.1.1/0"]["pseudo_gradient"]
    assert (
        pseudo_gradient["tokens"]
        if "tokens" in pseudo_gradient
        else pseudo_gradient["end_token"] - pseudo_gradient["first_token"] > 0
    )


def test_version_with_another_digest_than_announced_is_not_installed(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, model, learner = joined
    before, chain = flats(model)[0], syncer.chains[0]
    chain.move_to(chain.published.values + 1, syncer.downlink)
    syncer.asked.clear()
    syncer.say(fragments=(replace(syncer.newest(0), digest=syncer.newest(1).digest),))

    def is_installed() -> bool:
        return not torch.equal(flats(model)[0], before)

    steps_until(learner, lambda: is_installed() or syncer.asked.count(("GET", "fragments/0")) > 1)
    assert not is_installed()


def test_refused_pseudo_gradient_is_logged_with_the_syncers_reason(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], caplog: pytest.LogCaptureFixture
) -> None:
    syncer, model, learner = joined
    syncer.rules.append(Rule("POST", "commit", 409, "miscounted"))
    with caplog.at_level("WARNING", "atoll.learner"):
        call(syncer, 0, 1)
        steps_until(learner, lambda: "scripted miscounted" in caplog.text, model)
    assert "ann.1.1 was not merged" in caplog.text


def test_replaced_pseudo_gradient_causes_no_warning(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], caplog: pytest.LogCaptureFixture
) -> None:
    syncer, model, learner = joined
    syncer.rules.append(Rule("POST", "commit", 409, "replaced"))
    with caplog.at_level("DEBUG", "atoll.learner"):
        call(syncer, 0, 1)
        steps_until(learner, lambda: "scripted replaced" in caplog.text, model)
    (record,) = [r for r in caplog.records if "was not merged" in r.getMessage()]
    assert record.levelname == "DEBUG"


def test_nan_parameters_stop_the_loop_with_the_step_and_the_fix(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, model, learner = joined
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(float("nan"))
    number = count(1)

    def call_again() -> bool:
        call(syncer, 0, next(number))
        return False

    with pytest.raises(LearnerOverError, match=r"NaN.* since step \d+ .* restart it"):
        steps_until(learner, call_again)
    syncer.wait(lambda: bool(syncer.heard[-1].leaving))


def test_only_finite_scalar_losses_are_reported(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, _, learner = joined
    losses: list[Any] = [2.5, torch.tensor(1.5), torch.tensor(1e30), math.nan, torch.ones(3), None]

    def told() -> list[float | None]:
        return [report.metrics.get("loss") for report in syncer.reports()]

    for number, loss in enumerate(losses):
        learner.step(tokens=10, loss=loss)
        syncer.wait(lambda number=number: len(told()) > number)  # type: ignore[misc]
    assert told() == [2.5, 1.5, pytest.approx(1e30), None, None, None]


def test_own_metrics_are_reported_with_the_next_step(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], caplog: pytest.LogCaptureFixture
) -> None:
    syncer, _, learner = joined

    def told() -> list[dict[str, float]]:
        return [report.metrics for report in syncer.reports()]

    learner.show(grad_norm=torch.tensor(0.5, requires_grad=True), broken=math.inf)
    learner.step(tokens=10, loss=2.5)
    syncer.wait(lambda: len(told()) == 1)
    odd: Any = {"rewards/mean": 1, "peak (GiB)": 1, "words": "many", "vector": torch.ones(3)}
    learner.show(**odd)
    learner.step(tokens=torch.tensor(10))
    syncer.wait(lambda: len(told()) == 2)
    for _ in range(2):
        learner.show(**{f"many_{number}": number for number in range(MAX_METRICS)})
    learner.step(tokens=10)
    syncer.wait(lambda: len(told()) == 3)
    first = {"grad_norm": 0.5, "loss": 2.5}
    assert told()[:2] == [first, {**first, "rewards/mean": 1.0, "peak_GiB": 1.0}]
    assert len(told()[2]) == MAX_METRICS - 1, "broken is none that can be told"
    assert caplog.text.count("can't show the metric") == 7, "once for each name"


def test_learner_reconnects_and_continues(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, model, learner = joined
    num_hellos = len(syncer.hellos)
    syncer.cut_all()
    steps_until(learner, lambda: len(syncer.hellos) > num_hellos)
    assert syncer.hellos[-1].incarnation == 1, "it asks to resume"
    syncer.on_commit = merge
    steps_until(learner, lambda: learner._runtime._processes.driver.core.state.linked)
    call(syncer, 1, 1)
    steps_until(
        learner, lambda: learner._runtime._processes.driver.core.state.holdings[1].base == 1, model
    )


def test_packets_that_waited_while_the_link_was_down_are_not_called_lost(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    syncer, _, learner = joined
    driver = learner._runtime._processes.driver
    stuck = TcpCounters(unacked=5, moved_bytes=0, lost=5, sent=22)
    monkeypatch.setattr("atoll.common.links.packets.read_counters", lambda _: stuck)
    steps_until(learner, lambda: bool(driver._packets._progress))
    driver._poll_at_s = math.inf  # until the link is back
    known = driver._packets._progress
    known |= {sock: each._replace(since_s=-math.inf) for sock, each in known.items()}
    syncer.cut_all()
    steps_until(learner, lambda: driver._link_lost_at_s < math.inf)
    driver._poll_at_s = 0.0
    steps_until(learner, lambda: driver._poll_at_s > 0.0)
    assert not driver.core.state.troubles


def test_late_download_of_an_older_version_is_ignored(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, _, learner = joined
    driver, holdings = (
        learner._runtime._processes.driver,
        learner._runtime._processes.driver.core.state.holdings,
    )
    old = FetchedVersion(0, Update(0, syncer.chains[0].published.digest, []))
    for fragment in (1, 0, 0):  # one install is ordered at a time, so that the second one waits
        chain = syncer.chains[fragment]
        chain.move_to(chain.published.values + 1, "fp32")
        newest = syncer.newest(fragment)
        driver.tell(syncer.controls[0].next_news(fragments=(newest,)))
        if newest.version == 2:
            driver.tell(old)
        else:
            syncer.wait(lambda f=fragment: holdings[f].fetched == 1)  # type: ignore[misc]
    steps_until(learner, lambda: [each.base for each in holdings] == [2, 1])


def test_normal_exit_sends_the_last_work(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    model = tiny()
    syncer.rules.append(Rule("GET", "fragments/0", 503))  # on joining, which is long past then
    with atoll.join(model, invite=syncer.invite, name="ann", options=SOON) as learner:
        for _ in range(3):
            train(model)
            learner.step(tokens=10)
        last = flats(model)
    for fragment in range(SETTINGS.P):
        (place,) = [p for p in syncer.commits if p.endswith(f"/{fragment}")]
        assert syncer.commits[place]["pseudo_gradient"]["end_token"] == 30
        base = syncer.chains[fragment].published.values
        sent = syncer.values_at(place)
        assert torch.equal(sent, last[fragment] - base)
    assert syncer.heard[-1].leaving
    assert "can't send its remaining work" not in caplog.text


def test_exception_leaves_at_once(syncer: ScriptedSyncer) -> None:
    model = tiny()

    def loop() -> None:
        with atoll.join(model, invite=syncer.invite, name="ann", options=SOON) as learner:
            train(model)
            learner.step(tokens=10)
            raise RuntimeError("out of memory")

    with pytest.raises(RuntimeError, match="out of memory"):
        loop()
    syncer.wait(lambda: any(standing.leaving for standing in syncer.heard))
    assert syncer.commits == {}


# ---------------------------------------------------------------- never waiting


class NoSockets:
    """Records when this thread uses a socket or sleeps."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch):
        self.calls: list[str] = []
        self.thread = threading.current_thread()
        for name in ("connect", "sendall", "send", "recv", "recv_into", "shutdown"):
            self._watch(monkeypatch, socket.socket, name)
        self._watch(monkeypatch, threading.Event, "wait")
        self._watch(monkeypatch, threading.Condition, "wait")
        self._watch(monkeypatch, threading.Thread, "join")

    def _watch(self, monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> None:
        original = getattr(owner, name)

        def watched(*args: object, **kwargs: object) -> object:
            if threading.current_thread() is self.thread:
                self.calls.append(f"{owner.__name__}.{name}")
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, watched)


def test_step_does_not_wait_for_a_frozen_syncer(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    syncer, model, learner = joined
    call(syncer, 0, 1)
    steps_until(
        learner,
        lambda: learner._runtime._processes.driver.core.state.holdings[0].last_call == 1,
        model,
    )
    syncer.open.clear()  # every thread of the syncer stops in the middle of what it does
    with monkeypatch.context() as patch:
        watched = NoSockets(patch)
        for _ in range(50):
            train(model)
            assert learner.step(tokens=10)
        assert watched.calls == []
    assert learner._runtime._counters.step >= 50
    syncer.open.set()


def test_step_does_not_wait_for_a_dead_syncer(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    syncer, model, learner = joined
    syncer.close()
    with monkeypatch.context() as patch:
        watched = NoSockets(patch)
        for _ in range(50):
            train(model)
            assert learner.step(tokens=10)
        assert watched.calls == []


def test_dead_driver_raises_at_the_next_step(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    _, _, learner = joined

    def handle(now_s: float, event: object) -> object:
        raise RuntimeError("boom")

    monkeypatch.setattr(learner._runtime._processes.driver.core, "handle", handle)
    learner._runtime._processes.driver.wait_until_ended(LIMIT_S)  # until its next beat
    with pytest.raises(DriverDiedError, match="boom") as caught:
        learner.step(tokens=1)
    assert isinstance(caught.value.__cause__, RuntimeError)


# ---------------------------------------------------------------- the end, and others


def test_last_step_returns_false_and_leaves_the_final_model(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, model, learner = joined
    chain = syncer.chains[1]
    chain.move_to(chain.published.values + 1, syncer.downlink)
    syncer.publish(1)
    syncer.end()
    learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
    train(model)
    assert learner.step(tokens=1) is False
    for fragment, flat in enumerate(flats(model)):
        assert torch.equal(flat, syncer.chains[fragment].published.values)


@pytest.mark.parametrize("ending", ["step", "close"])
@pytest.mark.parametrize("arrives", [True, False])
def test_loop_that_is_behind_at_the_end_gets_the_final_model_or_an_error(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
    ending: str,
    arrives: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    syncer, model, learner = joined
    monkeypatch.setattr("atoll.core.learner.leaving.LAST_VERSIONS_S", LIMIT_S if arrives else 0.2)
    transport, is_waiting = (
        learner._runtime._processes.driver.transfers.transport,
        threading.Event(),
    )
    fetch, wait = transport.fetch, learner._runtime._processes.wait

    def late_fetch(*arguments: Any) -> Any:
        assert is_waiting.wait(LIMIT_S)
        if not arrives:
            raise LinkBrokenError("the link is down")
        return fetch(*arguments)

    monkeypatch.setattr(transport, "fetch", late_fetch)
    monkeypatch.setattr(
        learner._runtime._processes, "wait", lambda *a: is_waiting.set() or wait(*a)
    )
    chain = syncer.chains[1]
    chain.move_to(chain.published.values + 1, syncer.downlink)
    syncer.publish(1)
    syncer.end()
    until(lambda: learner._runtime._channel.progress.is_over, "the news of the end")
    end = learner.close if ending == "close" else lambda: learner.step(tokens=1)
    if arrives:
        assert not end()
        assert torch.equal(flats(model)[1], chain.published.values)
    else:
        with pytest.raises(LearnerOverError, match="doesn't have its final model"):
            end()


def test_joining_in_the_last_rounds_gives_the_final_model(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    def has_ended(_: ScriptedSyncer) -> None:
        greet(syncer)
        syncer.end()

    def finishes(_: ScriptedSyncer) -> None:
        chain = syncer.chains[1]
        chain.move_to(chain.published.values + 1, syncer.downlink)
        syncer.say(refused="finishing", why="last rounds")
        syncer.on_hello = has_ended

    syncer.on_hello = finishes
    model = tiny()
    with (
        caplog.at_level("INFO", "atoll.learner"),
        atoll.join(model, invite=syncer.invite, name="ann", options=SOON) as learner,
    ):
        for fragment, flat in enumerate(flats(model)):
            assert torch.equal(flat, syncer.chains[fragment].published.values)
        train(model)
        while learner.step(tokens=10):
            train(model)
    for fragment, flat in enumerate(flats(model)):
        assert torch.equal(flat, syncer.chains[fragment].published.values)
    assert ". To save the model: atoll export RUN_FOLDER --out model" in caplog.text


def test_leaving_does_not_wait_long_for_a_syncer_that_is_gone(
    syncer: ScriptedSyncer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("atoll.learner.distributed.one_process.UNREACHABLE_S", 0.2)
    model = tiny()
    learner = atoll.join(model, invite=syncer.invite, name="ann", options=replace(SOON, leave_s=60))
    train(model)
    learner.step(tokens=10)
    syncer.close()
    began_s = time.monotonic()
    learner.close()
    assert time.monotonic() - began_s < 30.0
    assert "can't send its remaining work" in caplog.text and "waiting 0.2 s" in caplog.text


def test_replaced_learner_raises_an_error(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, _, learner = joined
    syncer.say(refused="replaced", why="by a newer one", final=True)
    learner._runtime._processes.driver.wait_until_ended(LIMIT_S)
    with pytest.raises(LearnerOverError, match=r"newer process.*its own name"):
        learner.step(tokens=1)


def test_progress_never_falls_and_reaches_1_only_at_the_end(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, _, learner = joined
    factor = atoll.lr_lambda(lambda progress: 1 - progress)
    assert factor(99) == 1.0
    syncer.say(merged=400, budget=1000, done=0.5, step_share=0.1)
    steps_until(learner, lambda: learner.progress >= 0.5)
    own = 0.1 * learner._runtime._counters.step
    assert learner.progress == pytest.approx((0.5 + own) / (1 + own))
    assert factor(0) == pytest.approx(1 - learner.progress)
    steps_until(learner, lambda: learner.progress > 0.9)
    assert learner.progress < 1.0, "it is cut off, and the run continues"
    syncer.say(merged=410, done=0.45, step_share=0.0)  # another site has died
    steps_until(learner, lambda: not learner._runtime.unmerged_share)
    assert learner.progress > 0.9
    syncer.say(epoch=2, merged=100, budget=100_000, done=0.001)
    steps_until(learner, lambda: learner.progress < 0.2)  # after `atoll rollback`
    syncer.say(epoch=2, merged=1000, budget=1000, done=1.0)
    steps_until(learner, lambda: learner.progress == 1.0)


def test_running_total_instead_of_step_tokens_is_refused(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    _, _, learner = joined
    for step in range(1, 6):
        learner.step(tokens=100 * step)
    with pytest.raises(ValueError, match="looks like a running total"):
        learner.step(tokens=600)


def test_busy_reason_is_sent(joined: tuple[ScriptedSyncer, nn.Module, Learner]) -> None:
    syncer, _, learner = joined
    with learner.busy("evaluation"):
        syncer.wait(lambda: any(standing.busy == "evaluation" for standing in syncer.heard))


def test_evaluating_the_merged_model_loses_no_work(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    syncer, model, learner = joined
    train(model)
    learner.step(tokens=10)
    own = flats(model)
    with learner.merged():
        published = [chain.published.values for chain in syncer.chains.values()]
        assert all(map(torch.equal, flats(model), published))
        assert not any(map(torch.equal, own, published))
    assert all(map(torch.equal, flats(model), own))


def test_layers_unfrozen_after_joining_cause_one_warning(
    syncer: ScriptedSyncer, caplog: pytest.LogCaptureFixture
) -> None:
    model = tiny().append(nn.Linear(4, 4).requires_grad_(False))
    with atoll.join(model, invite=syncer.invite, name="ann", options=SOON) as learner:
        learner.step(tokens=1)
        assert "2.weight" not in caplog.text
        model.requires_grad_(True)
        for _ in range(2 * FROZEN_STEPS):
            learner.step(tokens=1)
    assert caplog.text.count("such as 2.weight and 2.bias") == 1


def test_first_steps_need_tokens(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    _, _, learner = joined
    learner.step(tokens=0, applied=False)
    with pytest.raises(ValueError, match="token count across micro-batches"):
        learner.step(tokens=0)
    learner.step(tokens=10)
    assert learner.step(tokens=0), "a batch may be masked as a whole"


def test_skipped_steps_count_nothing(joined: tuple[ScriptedSyncer, nn.Module, Learner]) -> None:
    _, _, learner = joined
    learner.step(tokens=10, applied=False)
    assert learner._runtime._counters.tokens == 0
    learner.step(tokens=torch.tensor(10), loss=torch.tensor(2.5))
    assert learner._runtime._counters.tokens == 10
    assert learner.loss == 2.5


def test_data_seed_differs_between_lives(joined: tuple[ScriptedSyncer, nn.Module, Learner]) -> None:
    _, _, learner = joined
    first = learner.data_seed
    learner._runtime._channel.incarnation = 2
    assert learner.data_seed != first


def test_optimizer_is_not_blamed_for_steps_that_repeat_after_installs(
    syncer: ScriptedSyncer,
) -> None:
    model = tiny(1)  # as version 0
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    for parameter in model.parameters():
        parameter.grad = -torch.ones_like(parameter)
    chain = syncer.chains[0]
    with atoll.join(model, optimizer, invite=syncer.invite, name="ann", options=SOON) as learner:
        for _ in range(5):
            chain.move_to(chain.published.values - 1e-3, syncer.downlink)
            syncer.publish(0)
            syncer.wait(lambda: bool(learner._runtime._processes.operations.ready))
            optimizer.step()
            assert learner.step(tokens=1)


def test_optimizer_that_would_undo_merges_is_refused(syncer: ScriptedSyncer) -> None:
    model = tiny(0)
    stranger = torch.optim.AdamW(tiny(0).parameters())
    with pytest.raises(JoinError, match="AdamW trains none of the model's tensors"):
        atoll.join(model, stranger, invite=syncer.invite, options=SOON)
    assert syncer.layout is None, "the run has not taken its shape from a mistake"
    optimizer = torch.optim.AdamW(model.parameters())
    with atoll.join(model, optimizer, invite=syncer.invite, options=SOON) as learner:
        for parameter in model.parameters():
            optimizer.state[parameter]["z"] = parameter.detach().clone()
        with pytest.raises(OptimizerError, match=r"AdamW keeps copies of .* \('z'\)"):
            learner.step(tokens=1)


def test_forked_child_has_no_sockets_of_the_learner(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    _, _, learner = joined
    connection = cast(Any, learner._runtime._processes.driver.link)._connection
    assert connection is not None
    number = connection.socket.fileno()
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            os.fstat(number)
            os.write(writer, b"open")
        except OSError:
            os.write(writer, b"shut")
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    assert os.read(reader, 10) == b"shut"
    os.close(reader)
    os.close(writer)
    assert learner.step(tokens=1)
    os.fstat(number)


def test_link_options_reach_the_driver(syncer: ScriptedSyncer) -> None:
    options = SiteOptions(max_up_mbit_s=80.0, leave_s=1.0)
    with atoll.join(tiny(), invite=syncer.invite, options=options) as learner:
        assert learner._runtime._processes.driver.transfers.transport.up_limit.bytes_per_s == 1e7


@pytest.mark.slow
def test_many_short_steps_are_reported_without_delay(
    joined: tuple[ScriptedSyncer, nn.Module, Learner],
) -> None:
    """Reporting every step would take longer than the steps."""
    syncer, _, learner = joined
    num_steps = 20_000
    for _ in range(num_steps):
        learner.step(tokens=10)

    def told() -> list[int]:
        return [report.step for report in syncer.reports()]

    syncer.wait(lambda: num_steps in told())
    assert len(told()) < num_steps / 2


@pytest.mark.slow
def test_missing_syncer_causes_only_one_warning(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], caplog: pytest.LogCaptureFixture
) -> None:
    syncer, _, learner = joined
    syncer.close()
    until_s = time.monotonic() + 3.0
    steps_until(learner, lambda: time.monotonic() > until_s)
    assert caplog.text.count("no connection to the syncer") == 1


def test_heartbeats_continue_while_an_install_is_prepared(
    joined: tuple[ScriptedSyncer, nn.Module, Learner], monkeypatch: pytest.MonkeyPatch
) -> None:
    syncer, model, learner = joined
    is_preparing, may_finish = threading.Event(), threading.Event()

    def slowly(*_: object) -> None:
        is_preparing.set()
        may_finish.wait()

    monkeypatch.setattr(learner._runtime._processes.operations.shard, "prepare", slowly)
    chain = syncer.chains[0]
    chain.move_to(chain.published.values + 1, "fp32")
    syncer.publish(0)
    try:
        steps_until(learner, is_preparing.is_set, model)
        num_heard = len(syncer.heard)
        steps_until(learner, lambda: len(syncer.heard) > num_heard + 2, model)
        assert learner.version == 0
    finally:
        may_finish.set()
    steps_until(learner, lambda: learner.version == 1, model)


def test_buffers_are_still_merged_after_the_model_was_moved(syncer: ScriptedSyncer) -> None:
    model = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8))
    begin_with(syncer, model)
    with atoll.join(model, invite=syncer.invite, name="ann", options=SOON) as learner:
        model.double().float()  # like a move to another device, this replaces the buffers
        for fragment, chain in syncer.chains.items():
            chain.move_to(chain.published.values + 1, "fp32")
            syncer.publish(fragment)
        steps_until(learner, lambda: learner.version == SETTINGS.P)
        assert torch.equal(model.get_buffer("1.running_mean"), torch.ones(8))
        learner.close(0.0)


def test_restart_with_its_disk_only_downloads_what_it_missed(
    syncer: ScriptedSyncer, tmp_path: Path
) -> None:
    def files() -> list[str]:
        return [path for _, path in syncer.asked if path.startswith("f/")]

    options = SiteOptions(join_s=LIMIT_S, checkpoint=tmp_path)
    for num_missed, wanted in ((9, "folded"), (2, "step"), (0, "")):
        for chain in [*syncer.chains.values()] * num_missed:
            chain.move_to(chain.published.values + 1, "bf16")
        syncer.asked.clear()
        model = tiny()
        atoll.join(model, invite=syncer.invite, name="ann", options=options).close(0.0)
        num_files = SETTINGS.P * (1 if wanted == "folded" else num_missed)
        # The syncer only notes a request after its answer.
        syncer.wait(lambda n=num_files: len(files()) >= n)  # type: ignore[misc]
        assert len(files()) == num_files
        assert all(wanted in path for path in files())
        for fragment, flat in enumerate(flats(model)):
            assert torch.equal(flat, syncer.chains[fragment].published.values)
