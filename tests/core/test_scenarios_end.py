"""A run ends when its data is trained, whatever its sites' batches and step times."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.job import Data, Job
from atoll.core.messages import News
from atoll.core.method import ending
from atoll.core.plans import Plan
from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING, INITIAL, TRAINING
from atoll.core.syncer.causes import causes_of
from atoll.core.workload.verdict import ALL_TRAINED
from atoll.simulator.jobs import PlayedJob, TrainingJob
from atoll.simulator.network import Link, SiteSpec
from pair import STEP_TOKENS, HandSyncer, calls_in, news_in, of, sail

GIGABIT = Link(0.04, up_bytes_s=125e6, down_bytes_s=125e6)


def job(
    *islands: SiteSpec, steps: int = 60, batches: tuple[int, ...] = (), **more: Any
) -> PlayedJob:
    """Sites "a", "b", ... fine-tune a small model, unless `more` says otherwise."""
    sites = tuple(
        replace(island, name=name, weights="same")
        for name, island in zip("abcdefgh", islands, strict=False)
    )
    sizes = dict(zip("abcdefgh", batches or (8,) * len(sites), strict=False))
    whole = replace(TrainingJob(10**7, sites, sizes, steps), **more)
    return PlayedJob(whole, beat_s=min(site.step_s for site in sites) / 2)


def site(step_s: float = 1.0, **more: Any) -> SiteSpec:
    return replace(SiteSpec("", step_s, link=GIGABIT), **more)


def steps_of(played: PlayedJob) -> dict[str, int]:
    return {name: node.step for name, node in played.world.learners.items()}


def has_all_work_of(played: PlayedJob, *names: str) -> bool:
    merged, fragments = played.trainers.merged_steps, range(played.world.settings.P)
    steps = steps_of(played)
    return all(merged[name, fragment] == steps[name] for name in names for fragment in fragments)


def play_until(played: PlayedJob, phase: str) -> None:
    assert played.world.run_until(lambda: played.world.syncer.core.state.phase == phase, 1e6)


@pytest.mark.parametrize(("step_s", "num_processes"), [(1.0, 1), (300.0, 2)])
def test_sites_train_the_configs_steps_and_every_fragment_gets_them_all(
    step_s: float, num_processes: int
) -> None:
    sites = [site(step_s, num_processes=num_processes, joins_at_s=n * step_s / 3) for n in range(3)]
    played = job(*sites, steps=30).play()
    assert sum(steps_of(played).values()) == 30 and has_all_work_of(played, *"abc")
    state = played.world.syncer.core.state
    assert state.why == ALL_TRAINED and not state.tally.abandoned
    assert {node.over_code for node in played.world.learners.values()} == {ENDED}


@pytest.mark.parametrize("batches", [(8, 2), (2, 8)])
def test_unlike_batches_read_the_rows_of_the_largest_config(batches: tuple[int, int]) -> None:
    played = job(site(), site(joins_at_s=0.5), steps=30, batches=batches).play()
    steps = steps_of(played)
    assert 240 <= batches[0] * steps["a"] + batches[1] * steps["b"] <= 250
    assert played.world.syncer.core.status()["budget_steps"] == 30


def test_epoch_is_as_long_as_the_data_with_any_batch() -> None:
    syncer = HandSyncer(run={"budget_tokens": 0}, M=2)
    for name, batch in (("small", 2), ("large", 8)):
        plan = Plan.of(Job(Data(batch, 2400 // batch, 2400, digest="reefs"), epochs=1))
        syncer.hello(name, name, plan=plan)
        assert syncer.core.state.workload.length.total(syncer.run) == 2400
    assert syncer.core.status()["budget_steps"] == 300


def test_run_that_has_counted_steps_goes_on_doing_so() -> None:
    """The first site didn't know a step's rows, so the log has amounts in steps."""
    syncer = HandSyncer(run={"budget_tokens": 0}, M=2)
    syncer.hello("a", "old", plan=Plan.of(Job(steps=300)))
    syncer.crash()
    syncer.hello("a", "new", plan=Plan.of(Job(Data(8), steps=300)))
    assert syncer.core.state.workload.length.total(syncer.run) == 300


def test_rate_follows_what_all_sites_have_trained() -> None:
    played, errors = job(site(30), site(30, joins_at_s=10), steps=30), []

    def compare(party: str, now_s: float, event: object, effects: list[fx.Effect]) -> None:
        if isinstance(event, News) and not event.run.must_stop and min(steps_of(played).values()):
            errors.append(30 * event.run.done - sum(steps_of(played).values()))

    played.world.recorders.append(compare)
    played.play()
    assert len(errors) > 25 and all(-0.01 <= ahead <= 2.01 for ahead in errors), "a step each"


def test_work_of_a_site_that_dies_is_made_up_for() -> None:
    played = job(site(), site(), params=2 * 10**9)
    played.world.clock.at(24.0, played.world.learners["b"].kill)
    play_until(played, ENDED)
    assert played.world.syncer.core.state.why == ALL_TRAINED
    assert sum(steps_of(played).values()) > 65 and played.took_s < 100


@pytest.mark.parametrize("is_restarted", [False, True])
def test_site_that_dies_with_its_last_work_is_made_up_for(is_restarted: bool) -> None:
    played = job(site(), site(), steps=30, params=2 * 10**9)
    world, state = played.world, played.world.syncer.core.state
    world.run_until(lambda: any(fragment.final for fragment in state.fragments), 1e6)
    world.learners["b"].kill()
    if is_restarted:
        world.clock.after(5.0, world.learners["b"].start)
    died_s = world.clock.now_s
    play_until(played, ENDED)
    assert state.outcome == "complete" and world.syncer.core.status()["merged_steps"] >= 30
    assert world.clock.now_s - died_s < (90 if is_restarted else 210)
    assert has_all_work_of(played, "a")


def test_syncer_that_is_killed_at_the_end_loses_nothing() -> None:
    played = job(site(), site(num_processes=2), steps=30)
    world, state = played.world, played.world.syncer.core.state
    world.run_until(lambda: any(fragment.final for fragment in state.fragments), 1e6)
    world.syncer.kill()
    world.clock.after(20.0, world.syncer.start)
    play_until(played, ENDED)
    assert world.syncer.core.state.why == ALL_TRAINED and has_all_work_of(played, "a", "b")
    assert played.took_s < 60


@pytest.mark.parametrize(("fault", "is_awaited"), [("evaluate", True), ("stall", False)])
def test_end_waits_for_an_evaluation_but_not_for_a_hung_loop(fault: str, is_awaited: bool) -> None:
    played = job(site(10), site(10), steps=20)
    play_until(played, FINISHING)
    getattr(played.world.learners["b"], fault)(1000.0)
    play_until(played, ENDED)
    assert has_all_work_of(played, "b") == is_awaited == (played.took_s > 1000)


def test_sites_stop_before_version_0_is_saved_if_they_have_trained_enough() -> None:
    thin = site(link=Link(up_bytes_s=1e5, down_bytes_s=1e5))
    played = job(thin, thin, steps=20)
    played.world.run_for(60.0)
    assert played.world.syncer.core.state.phase == INITIAL
    assert sum(steps_of(played.play()).values()) <= 22 and has_all_work_of(played, "a", "b")


def test_stopped_sites_train_on_if_the_run_becomes_longer() -> None:
    run = sail(run={"budget_tokens": 0, "budget_steps": 30})
    run.until(lambda: run["a"].has_stopped)
    run.world.syncer.kill()
    run.world.run = replace(run.world.run, budget_steps=50)
    run.world.syncer.start()
    run.until(lambda: run.syncer.state.phase == ENDED)
    assert 50 <= run["a"].step + run["b"].step <= 52


@pytest.mark.parametrize("settings", [{"K": 2}, {"receipt": "overwrite", "unmerged": "drop"}])
def test_other_recipes_end_with_their_budget_merged(settings: dict[str, Any]) -> None:
    run = sail(run={"budget_tokens": 6000}, tau=2, **settings)
    run.until(lambda: run.syncer.state.phase == ENDED)
    assert 5900 <= run.syncer.state.merged_length <= 6300


def test_work_is_no_progress_without_a_quorum() -> None:
    run = sail(K=2, run={"budget_tokens": 3000, "max_away_s": 5.0}).go(5.0)
    run["b"].kill()
    assert run.go(60.0).syncer.state.phase == TRAINING


def test_site_that_miscounts_does_not_end_the_run() -> None:
    run = sail(run={"budget_tokens": 10**5}).go(20.0)
    run["b"].boast = 10_000
    assert run.go(10.0).syncer.state.phase == TRAINING


def stopped(syncer: HandSyncer, *names: str) -> None:
    syncer(ev.StopAsked("enough"))
    for name in names:
        syncer.say(name, steps_ahead=0)


def test_last_work_is_called_a_few_fragments_at_a_time_once_the_loop_has_stopped() -> None:
    syncer = HandSyncer("a", P=8, H=80)
    syncer.say("a", steps_ahead=1)
    syncer.steps(2)
    assert not calls_in(syncer(ev.StopAsked("enough")))
    called = calls_in(syncer.say("a", steps_ahead=0))
    assert len(called) == ending.FRAGMENTS_AT_ONCE
    syncer.arrive("a", min(called))
    assert len(calls_in(syncer.merge(min(called))).keys() - called.keys()) == 1


def test_last_work_that_does_not_fit_the_memory_is_merged_in_turns() -> None:
    syncer = HandSyncer("a", "b", H=80)
    syncer.steps(2)
    stopped(syncer, "a", "b")
    syncer.arrive("a")
    assert not of(syncer(ev.OutOfMemory()), fx.Discard) and syncer.merged_names() == ["a"]
    assert calls_in(syncer.merge()) == {0: {"b"}}
    syncer.arrive("b", base=0)
    assert news_in(syncer.merge())[-1].phase == ENDED


def test_last_work_of_a_site_that_is_killed_while_it_leaves_is_kept() -> None:
    syncer = HandSyncer("a", "b", H=80, run={"max_away_s": 10.0})
    syncer.steps(2)
    syncer.say("b", steps_ahead=0)
    pseudo_gradient = syncer.arrive("b", call=0)
    syncer.lose("b")
    syncer.wait(20.0)
    assert (
        syncer.fragment().has(pseudo_gradient.id)
        and not syncer.core.state.workload.missing["b"].wont_return
    )


def test_no_alarm_follows_an_evaluation() -> None:
    played = job(site(3), site(3, num_processes=2, pauses=((30, 120),)), steps=200)
    world, state = played.world, played.world.syncer.core.state
    while state.phase != ENDED:
        world.run_for(3.0)
        assert not causes_of(state, {}, world.clock.now_s, str)["degraded"]


def test_syncers_link_is_named_if_all_sites_share_it() -> None:
    played = job(*[site(5)] * 4, steps=400, params=8 * 10**9, syncer_link=GIGABIT)
    played.world.run_for(400.0)
    assert (
        "the syncer's link (1,000 Mbit/s for 4"
        in played.world.syncer.core.status()["sync_interval_why"]
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "mbit_s", "num_processes"),
    [
        (4e7, 1000, 1),
        pytest.param(2e9, 8000, 8, marks=pytest.mark.extended),
        pytest.param(2e9, 300, 2, marks=pytest.mark.extended),
    ],
)
def test_slower_world_makes_the_same_run(params: float, mbit_s: float, num_processes: int) -> None:
    """Steps, links and merges all take longer, and none of Atoll's constants changes."""

    def outcome(factor: int) -> tuple[int, int]:
        bytes_s = mbit_s * 125e3 / factor
        link = Link(0.04 * factor, up_bytes_s=bytes_s, down_bytes_s=bytes_s)
        sites = tuple(
            SiteSpec(name, factor, link=link, weights="same", num_processes=num_processes)
            for name in "abc"
        )
        whole = TrainingJob(int(params), sites, dict.fromkeys("abc", 8), 600, merging_s=factor)
        state = PlayedJob(whole).play().world.syncer.core.state
        return state.merged_length, state.tally.merges

    usual = outcome(1)
    for factor in (4, 16, 64):
        assert outcome(factor) == pytest.approx(usual, rel=0.02), f"{factor} times as long"


def test_only_the_last_lease_of_a_site_that_left_in_order_is_read_again() -> None:
    run = sail(run={"dataset_items": 10_000, "lease_items": 8}, H=120).go(10.0)
    run["b"].leave()
    run.until(lambda: run["b"].over_code == "left")
    run.go(1.0)["b"].revive()
    assert run.go(5.0)["b"].step and run.syncer.state.workload.leases.repeated_samples == 8


@pytest.mark.parametrize("rounds", [1, 3])
def test_site_whose_pseudo_gradient_missed_its_round_leaves_without_waiting_for_the_next(
    rounds: int,
) -> None:
    run = sail((1, 1, 3.1))
    run.go(rounds * run.world.settings.H)
    run.until(lambda: any("c" in fragment.fallback for fragment in run.syncer.state.fragments))
    run["c"].leave()
    assert run.go(1.0)["c"].over_code == "left"


def test_run_whose_last_work_never_arrives_is_suspended_until_it_does() -> None:
    run = {"budget_tokens": 3 * STEP_TOKENS, "max_away_s": 60.0}
    syncer = HandSyncer("a", run=run, busy_after_steps=3)
    state = syncer.core.state
    syncer.steps(3)
    for _ in range(10):
        syncer.say("a", steps_ahead=0, step_age_s=syncer.now_s - 3)
        syncer.wait(1000)
    assert state.outcome == "suspended" and "Check their links" in state.why
    syncer.leave("a")
    syncer(ev.SitesListed(("a",)))
    syncer.join("a")
    syncer.say("a", backlog=1)  # it downloads the model
    syncer.say("a", backlog=0)
    syncer.steps(3)
    syncer.say("a", steps_ahead=0)
    syncer.arrive("a")
    syncer.merge()
    assert syncer.core.state.outcome == "complete"
