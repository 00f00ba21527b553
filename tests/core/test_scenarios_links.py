"""Large models on thin links, with default settings: rounds grow until every site counts.

`benchmarks/twin.py` has the same cases with real processes.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import Any

import pytest

from atoll.core import events as ev
from atoll.core.effects import Merge, Over
from atoll.core.ids import USUAL
from atoll.core.learner.leaving import LAST_VERSIONS_S, NO_FINAL_MODEL
from atoll.core.reasons import ENDED
from atoll.core.syncer.causes import causes_of
from atoll.core.troubles import UNSENT
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.syncer.settings import settings_from
from atoll.tensors.sizes import coding_sizes, encoded_bytes
from atoll.tensors.tiles import ALIGN
from pair import Run, of

STEP_S = 2.0
NEAR = Link(delay_s=0.001)


def link(up_mbit_s: float, down_mbit_s: float = 0.0) -> Link:
    down_mbit_s = down_mbit_s or up_mbit_s
    return Link(up_bytes_s=up_mbit_s * 1e6 / 8, down_bytes_s=down_mbit_s * 1e6 / 8)


class Work(Payload):
    """Counts how many of each site's steps the merges add to the model."""

    def __init__(self) -> None:
        super().__init__()
        self.steps = defaultdict[str, float](float)
        self.merges: list[Merge] = []

    def merge(self, order: Merge, terms: dict[str, bytes]) -> str:
        self.merges.append(order)
        weight = sum(part.weight for part in order.terms)
        for part in order.terms:
            self.steps[part.learner] += (
                part.pseudo_gradient.steps * part.scale * part.weight / weight
            )
        return super().merge(order, terms)


def start(
    params: float,
    sites: list[Link | SiteSpec],
    steps: int,
    busy_s: float = 0.0,
    is_new: bool = False,
    fits_links: bool = True,
    **run: Any,
) -> Run:
    """Sites "a", "b", ... fine-tune the same model, for `steps` each."""
    islands = [
        site if isinstance(site, SiteSpec) else SiteSpec(name, STEP_S, link=site)
        for name, site in zip("abcdefgh", sites, strict=False)
    ]
    islands = [replace(island, weights=island.weights or "base") for island in islands]
    num_trusted = len([island for island in islands if not island.is_guest])
    run |= {"run": "reef", "budget_steps": steps * num_trusted}
    settings = settings_from({"run": run, "protocol": {"M": num_trusted}})
    protocol = settings.protocol.for_model(int(params))
    numels = (int(params) // protocol.P // ALIGN * ALIGN,) * protocol.P
    sizes = body_sizes(numels, "int4", "int4", initial="bf16")
    run_settings = replace(
        settings.run,
        fragment_sizes=numels,
        up_bytes=sum(sizes.up) if fits_links else 0,
        down_bytes=sum(sizes.down),
        coding_sizes=coding_sizes(lambda codec: encoded_bytes(codec, sum(numels))),
    )
    conditions = Conditions(sizes=sizes, busy_s=busy_s, is_new_model=is_new)
    return Run(World(protocol, run_settings, islands, conditions, Work()))


def finish(run: Run) -> dict[str, float]:
    """Run to the end. Returns each site's part of the model's training, 1 being an equal part."""
    nodes = run.world.learners.values()
    run.until(lambda: all(node.over_code for node in nodes), 10**5)
    assert {node.over_code for node in nodes} == {ENDED}, "everybody has the final model"
    assert isinstance(run.world.payload, Work)
    steps = run.world.payload.steps
    return {node.name: len(nodes) * steps[node.name] / sum(steps.values()) for node in nodes}


def sync_interval(run: Run) -> int:
    return run.syncer.state.interval.steps


def degraded(run: Run) -> str:
    return str(causes_of(run.syncer.state, {}, run.now_s, str)["degraded"])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("params", "sites", "steps", "expected"),
    [
        (1e9, [NEAR, link(100)], 260, 26),
        (8e9, [NEAR, link(100)], 820, 204),
        (8e9, [NEAR, link(1000)], 240, 21),
        (8e9, [link(1000), link(100)], 820, 204),
        (1e9, [NEAR, link(20, 200)], 520, 128),
        (1e9, [NEAR, link(200, 20)], 520, 128),
        (12e9, [link(mbit_s) for mbit_s in (2000, 3000, 4000, 5000)] * 2, 160, 16),
    ],
    ids=["1B", "8B", "8B, 1 Gbit/s", "none near", "thin uplink", "thin downlink", "12B"],
)
@pytest.mark.extended
def test_every_site_gets_its_share(
    params: float, sites: list[Link | SiteSpec], steps: int, expected: int
) -> None:
    run = start(params, sites, steps).go(steps * STEP_S / 2)
    assert sync_interval(run) == pytest.approx(expected, abs=1) and not degraded(run)
    assert min(finish(run).values()) > 0.9
    assert len([code for _, code, _ in run.notes if code == "sync_interval"]) <= 1, "it is steady"


@pytest.mark.slow
def test_status_names_the_link_that_sets_the_sync_interval() -> None:
    run = start(8e9, [NEAR, link(100)], 2000).go(400.0)
    said = "a round takes 204 steps, because of b's link (100 Mbit/s)"
    assert run.syncer.status()["remark"] == said
    assert [text for _, code, text in run.notes if code == "sync_interval"] == [said]


@pytest.mark.slow
def test_no_step_is_lost_to_a_long_last_round() -> None:
    run = start(1e9, [NEAR, link(100)], 100)
    ends: list[Over] = []
    run.world.recorders.append(lambda party, now_s, event, effects: ends.extend(of(effects, Over)))
    finish(run)
    assert len(ends) == 2
    for end in ends:
        assert end.reason.sentence.endswith("100% of its training was merged or sent")


@pytest.mark.slow
def test_fast_links_change_nothing() -> None:
    fitted = start(1e8, [link(1000), link(1000)], 2000)
    fixed = start(1e8, [link(1000), link(1000)], 2000, fits_links=False)
    assert len(fitted.go(300.0).rounds) == pytest.approx(len(fixed.go(300.0).rounds), abs=2)
    assert fitted.participation() >= fixed.participation()
    assert fitted.syncer.status()["sync_interval_why"] == ""


@pytest.mark.slow
def test_rounds_follow_a_link_that_falls_to_a_tenth_and_recovers() -> None:
    run = start(1e9, [NEAR, link(100)], 1200).go(200.0)
    for mbit_s, for_s, expected in ((10, 1400.0, 255), (100, 300.0, 26)):
        run["b"].spec = replace(run["b"].spec, link=link(mbit_s))
        assert sync_interval(run.go(for_s)) == pytest.approx(expected, abs=1)
    assert min(finish(run).values()) > 0.9


@pytest.mark.slow
def test_uploads_that_pile_up_before_a_fall_is_measured_are_worked_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("atoll.simulator.transfers.MEASURED_AFTER_S", 45.0)
    run = start(1e9, [link(100), link(100)], 1200).go(180.0)  # version 0 takes 80 s
    for node in run.world.learners.values():
        node.spec = replace(node.spec, link=link(10))
    assert run.go(700.0).syncer.state.roster.members["a"].call_to_arrival_s < 100.0, (
        "an upload takes 53 s"
    )


@pytest.mark.slow
def test_late_site_catches_up_over_a_thin_link() -> None:
    run = start(1e9, [NEAR, SiteSpec("b", STEP_S, link=link(100), joins_at_s=300.0)], 2000)
    assert run.go(330.0).syncer.status()["remark"] == "still downloading the model: b"
    run.until(lambda: run["b"].step > 0, 1000.0)
    since_s = run.go(300.0).now_s
    assert run.go(200.0).share_of_rounds("b", since_s) > 0.9 and sync_interval(run) == 26


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["evaluate", "stall", "freeze"])
def test_slow_or_absent_site_does_not_stretch_rounds(fault: str) -> None:
    run = start(1e9, [NEAR, link(1000)], 2000).go(100.0)
    getattr(run["b"], fault)(100.0)
    assert max(sync_interval(run.go(5.0)) for _ in range(20)) <= 3


@pytest.mark.slow
def test_rounds_shorten_when_the_thin_site_dies() -> None:
    run = start(8e9, [NEAR, link(100)], 2000).go(100.0)
    run["b"].kill()
    since_s = run.go(run.world.run.max_away_s).now_s
    assert len(run.go(90.0).merges_since(since_s)) > run.world.settings.P


@pytest.mark.slow
def test_brief_outage_of_the_thin_site_costs_none_of_its_work() -> None:
    run = start(8e9, [NEAR, link(100)], 820).go(500.0)
    run["b"].cut_link()
    run.go(90.0)["b"].restore_link()
    assert run.go(30.0).syncer.state.roster.members["b"].report.backlog == 0
    assert min(finish(run).values()) > 0.9 and "too_old" not in run.fates("b")


def test_last_round_does_not_wait_for_a_site_whose_transfers_are_stuck() -> None:
    run = start(8e9, [NEAR, NEAR, link(1)], 2000).go(60.0)
    run["c"].tell(ev.Trouble(UNSENT, is_there=True))
    run.go(10.0).world.syncer.tell(ev.StopAsked("enough"))
    run.until(lambda: run["a"].over_code == ENDED, 60.0)


@pytest.mark.slow
@pytest.mark.parametrize("pausing", ["ab", "b"])
def test_last_round_gives_a_site_that_pauses_the_time_that_its_link_needs(pausing: str) -> None:
    run = start(8e9, [NEAR, link(100)], 2000).go(1200.0)
    for name in pausing:
        run[name].evaluate(15.0)
    run.go(5.0).world.syncer.tell(ev.StopAsked("enough"))
    assert finish(run)["b"] > 0.95


@pytest.mark.slow
def test_site_that_is_not_worth_waiting_for_is_told_what_it_would_need() -> None:
    run = start(8e9, [NEAR, NEAR, link(1)], 2000).go(60.0)
    assert sync_interval(run) <= 24
    told = run["c"].core.state.warning
    assert "c (1 Mbit/s, but it needs 850 Mbit/s)" in told and degraded(run) == told


@pytest.mark.slow
def test_thin_site_among_many_counts_only_if_its_data_is_needed() -> None:
    sites: list[Link | SiteSpec] = [*[NEAR] * 7, link(100)]
    assert sync_interval(start(8e9, sites, 2000).go(20.0)) <= 12
    assert sync_interval(start(8e9, sites, 2000, data="non-iid").go(20.0)) == 204


@pytest.mark.slow
def test_guest_that_plays_slow_sets_neither_the_sync_interval_nor_the_end() -> None:
    run = start(1e9, [NEAR, SiteSpec("x", STEP_S, link=link(10), is_guest=True)], 100).go(100.0)
    assert sync_interval(run) <= 24 and "x" not in run.syncer.state.interval.up_codings
    run.until(lambda: run["a"].over_code == ENDED, 130.0)


@pytest.mark.slow
def test_rounds_wait_for_the_syncers_own_merging() -> None:
    run = start(5e8, [NEAR, NEAR], 1000, busy_s=20.0).go(1500.0)
    assert run.syncer.status()["sync_interval_why"].startswith(
        "a round takes 96 steps, because the syncer"
    )
    assert run.syncer.state.merge_s < 30.0, "merges don't queue up"


@pytest.mark.slow
@pytest.mark.extended
def test_site_whose_link_was_too_slow_for_long_counts_again_when_it_recovers() -> None:
    run = start(5e8, [*[NEAR] * 3, link(2)], 3000, patience_s=3600.0).go(2400.0)
    thin = run.world.learners["d"]
    assert (
        "d" in run.syncer.state.interval.too_slow
        and sync_interval(run) <= 24
        and not thin.over_code
    )
    thin.spec = replace(thin.spec, link=NEAR)
    assert not run.go(1200.0).syncer.state.interval.too_slow
    assert "d" in run.rounds[-1].names


@pytest.mark.slow
def test_site_that_was_too_slow_to_count_does_not_download_for_an_hour_after_the_end() -> None:
    run = start(5e8, [*[NEAR] * 3, link(2)], 400)
    thin = run.world.learners["d"]
    run.until(lambda: run.syncer.state.phase == ENDED, 2400.0)
    assert not thin.over_code
    run.until(lambda: bool(thin.over_code), LAST_VERSIONS_S + 10)
    assert thin.over_code == NO_FINAL_MODEL


@pytest.mark.slow
def test_near_site_does_not_run_ahead_while_a_thin_link_is_first_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As with distilgpt2, whose fragments have two tiles: the first measurement takes as long."""
    monkeypatch.setattr("atoll.simulator.transfers.MEASURED_AFTER_S", 60.0)
    run = start(8e7, [NEAR, SiteSpec("b", STEP_S, link=link(1.4), joins_at_s=2.0)], 600).go(20.0)
    assert "until the link of b has been measured" in run.syncer.status()["pause"]
    run.go(100.0)
    assert max(fragment.version for fragment in run.syncer.state.fragments) <= 2
    assert min(finish(run).values()) > 0.9


@pytest.mark.slow
def test_short_run_does_not_pause_long_for_a_link_that_is_never_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("atoll.simulator.transfers.MEASURED_AFTER_S", 1000.0)
    run = start(8e7, [NEAR, SiteSpec("b", STEP_S, link=link(0.01), joins_at_s=2.0)], 100).go(280.0)
    assert not run.syncer.status()["pause"]
    assert min(fragment.version for fragment in run.syncer.state.fragments) > 1


@pytest.mark.slow
def test_evaluation_does_not_change_who_is_waited_for() -> None:
    run = start(8e9, [NEAR, link(55)], 300).go(150.0)
    assert "b" in run.syncer.state.interval.too_slow
    run["b"].evaluate(30.0)
    assert "b" in run.go(20.0).syncer.state.interval.too_slow


@pytest.mark.slow
def test_site_that_is_too_slow_is_not_waited_for_after_an_outage_either() -> None:
    run = start(8e9, [NEAR, link(55)], 300).go(150.0)
    run["b"].cut_link()
    run.go(15.0)["b"].restore_link()
    assert "b" in run.go(15.0).syncer.state.interval.too_slow


@pytest.mark.slow
@pytest.mark.parametrize(("done_before", "num_skipped"), [(0.75, 750), (1.0, 0)])
def test_run_that_continues_another_does_what_is_left(done_before: float, num_skipped: int) -> None:
    run = start(8e7, [NEAR, NEAR], 500, done_before=done_before).go(10.0)
    told = run.world.learners["a"].core.state.run
    assert num_skipped <= told.merged < num_skipped + 50 and told.budget == 1000
    finish(run)
    assert isinstance(run.world.payload, Work)
    assert run.syncer.state.merged_length == pytest.approx(1000 - num_skipped, abs=60)
    assert run.syncer.status()["share_done"] == 1


def last_merge(run: Run) -> Merge:
    assert isinstance(run.world.payload, Work)
    return run.world.payload.merges[-1]


def codings(run: Run) -> list[str]:
    """Those of the last merge: its version's, and then each site's."""
    merge = last_merge(run)
    return [merge.coding, *(part.pseudo_gradient.coding for part in merge.terms)]


@pytest.mark.slow
def test_bits_of_a_new_model_follow_its_link() -> None:
    run = start(1e9, [NEAR, link(200)], 900, is_new=True)
    for mbit_s, coding in ((200, USUAL), (24, "int2"), (200, USUAL), (70, "int2")):
        run["b"].spec = replace(run["b"].spec, link=link(mbit_s))
        assert codings(run.go(400.0)) == [coding, USUAL, coding]
    assert "with 2 bits per value" in run.syncer.status()["sync_interval_why"]
    assert min(finish(run).values()) > 0.9


@pytest.mark.slow
def test_fine_tune_gets_fewer_bits_if_that_keeps_a_site() -> None:
    run = start(1e9, [*[NEAR] * 7, link(14)], 20_000).go(200.0)
    assert codings(run) == ["int2", *[USUAL] * 7, "int2"] and not degraded(run)
