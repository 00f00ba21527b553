"""Large models on thin links, with default settings: rounds grow until every site counts.

`benchmarks/twin.py` has the same cases with real processes.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from atoll.core import events as ev
from atoll.core.effects import Merge
from atoll.core.reasons import ENDED
from atoll.core.syncer.causes import TOO_SLOW, UNSENT, causes_of
from atoll.simulator.network import Island, Link
from atoll.simulator.payload import Payload
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.syncer.settings import settings_from
from pair import Run

STEP_S, P = 2.0, 8
NEAR = Link(delay_s=0.001)


def link(up_mbit_s: float, down_mbit_s: float = 0.0) -> Link:
    down_mbit_s = down_mbit_s or up_mbit_s
    return Link(up_bytes_s=up_mbit_s * 1e6 / 8, down_bytes_s=down_mbit_s * 1e6 / 8)


class Work(Payload):
    """Counts how many of each site's steps the merges add to the model."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: Counter[str] = Counter()

    def merge(self, order: Merge, contributions: dict[str, bytes]) -> str:
        weight = sum(part.weight for part in order.contributions)
        for part in order.contributions:
            self.steps[part.cut.id.learner] += part.cut.steps * part.scale * part.weight / weight
        return super().merge(order, contributions)


def start(
    params: float, sites: list[Link | Island], steps: int, busy_s: float = 0.0, **run: Any
) -> Run:
    """Sites "a", "b", ... fine-tune the same model, for `steps` each."""
    islands = [
        site if isinstance(site, Island) else Island(name, STEP_S, link=site)
        for name, site in zip("abcdefgh", sites, strict=False)
    ]
    islands = [replace(island, weights=island.weights or "base") for island in islands]
    num_trusted = len([island for island in islands if not island.is_guest])
    sizes = body_sizes([int(params) // P] * P, "int4", "int4", initial="bf16")
    run |= {"up_bytes": sum(sizes.up), "down_bytes": sum(sizes.down)}
    run |= {"run": "reef", "budget_steps": steps * num_trusted}
    settings = settings_from({"run": run, "protocol": {"M": num_trusted}})
    conditions = Conditions(sizes=sizes, busy_s=busy_s)
    run_settings = replace(settings.run, fragment_sizes=(int(params) // P,) * P)
    return Run(World(settings.protocol, run_settings, islands, conditions, Work()))


def finish(run: Run) -> dict[str, float]:
    """Run to the end. Returns each site's part of the model's training, 1 being an equal part."""
    nodes = run.world.learners.values()
    run.until(lambda: all(node.over_code for node in nodes), 10**5)
    assert {node.over_code for node in nodes} == {ENDED}, "everybody has the final model"
    assert isinstance(run.world.payload, Work)
    steps = run.world.payload.steps
    return {node.name: len(nodes) * steps[node.name] / steps.total() for node in nodes}


def period(run: Run) -> int:
    return run.syncer.state.pace.steps


def degraded(run: Run) -> str:
    return str(causes_of(run.syncer.state, 24, {}, run.now_s, str)["degraded"])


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
def test_every_site_gets_its_share(
    params: float, sites: list[Link | Island], steps: int, expected: int
) -> None:
    run = start(params, sites, steps).go(steps * STEP_S / 2)
    assert period(run) == pytest.approx(expected, abs=1) and not degraded(run)
    assert min(finish(run).values()) > 0.9
    assert len([code for _, code, _ in run.notes if code == "pace"]) <= 1, "the pace is steady"


def test_status_names_the_link_that_sets_the_pace() -> None:
    run = start(8e9, [NEAR, link(100)], 2000).go(400.0)
    said = "a round takes 204 steps, because of b's link (100 Mbit/s)"
    assert run.syncer.status()["remark"] == said
    assert [text for _, code, text in run.notes if code == "pace"] == [said]


def test_fast_links_change_nothing() -> None:
    paced, unpaced = (start(1e8, [link(1000), link(1000)], 2000) for _ in range(2))
    unpaced.world.run = unpaced.syncer.run = replace(unpaced.world.run, up_bytes=0)
    assert len(paced.go(300.0).rounds) == pytest.approx(len(unpaced.go(300.0).rounds), abs=2)
    assert paced.participation() >= unpaced.participation()
    assert paced.syncer.status()["pace"] == ""


def test_rounds_follow_a_link_that_falls_to_a_tenth_and_recovers() -> None:
    run = start(1e9, [NEAR, link(100)], 1200).go(200.0)
    for mbit_s, for_s, expected in ((10, 1400.0, 255), (100, 300.0, 26)):
        run["b"].island = replace(run["b"].island, link=link(mbit_s))
        assert period(run.go(for_s)) == pytest.approx(expected, abs=1)
    assert min(finish(run).values()) > 0.9


def test_uploads_that_pile_up_before_a_fall_is_measured_are_worked_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("atoll.simulator.learner_node.MEASURED_AFTER_S", 45.0)
    run = start(1e9, [link(100), link(100)], 1200).go(180.0)  # version 0 takes 80 s
    for node in run.world.learners.values():
        node.island = replace(node.island, link=link(10))
    assert run.go(700.0).syncer.state.roster.members["a"].arrive_s < 100.0, "an upload takes 53 s"


def test_late_site_catches_up_over_a_thin_link() -> None:
    run = start(1e9, [NEAR, Island("b", STEP_S, link=link(100), joins_at_s=300.0)], 2000)
    assert run.go(330.0).syncer.status()["remark"] == "still downloading the model: b"
    run.until(lambda: run["b"].step > 0, 1000.0)
    since_s = run.go(300.0).now_s
    assert run.go(200.0).share_of_rounds("b", since_s) > 0.9 and period(run) == 26


@pytest.mark.parametrize("fault", ["evaluate", "stall", "freeze"])
def test_slow_or_absent_site_does_not_stretch_rounds(fault: str) -> None:
    run = start(1e9, [NEAR, link(1000)], 2000).go(100.0)
    getattr(run["b"], fault)(100.0)
    assert max(period(run.go(5.0)) for _ in range(20)) <= 3


def test_rounds_shorten_when_the_thin_site_dies() -> None:
    run = start(8e9, [NEAR, link(100)], 2000).go(100.0)
    run["b"].kill()
    since_s = run.go(run.world.run.max_away_s).now_s
    assert len(run.go(60.0).merges_since(since_s)) > 2 * P


def test_brief_outage_of_the_thin_site_costs_none_of_its_work() -> None:
    run = start(8e9, [NEAR, link(100)], 820).go(500.0)
    run["b"].cut_link()
    run.go(90.0)["b"].mend_link()
    assert run.go(30.0).syncer.state.roster.members["b"].said.backlog == 0
    assert min(finish(run).values()) > 0.9 and "too_old" not in run.fates("b")


def test_last_round_does_not_wait_for_a_site_whose_transfers_are_stuck() -> None:
    run = start(8e9, [NEAR, NEAR, link(1)], 2000).go(60.0)
    run["c"].tell(ev.Trouble(UNSENT, is_there=True))
    run.go(10.0).world.syncer.tell(ev.StopAsked("enough"))
    run.until(lambda: run["a"].over_code == ENDED, 60.0)


def test_site_that_is_not_worth_waiting_for_is_told_what_it_would_need() -> None:
    run = start(8e9, [NEAR, NEAR, link(1)], 2000).go(60.0)
    assert period(run) <= 24
    told = run["c"].core.state.warning
    assert "c (1 Mbit/s, but it needs 850 Mbit/s)" in told and degraded(run) == told


def test_thin_site_among_many_counts_only_if_its_data_is_needed() -> None:
    sites: list[Link | Island] = [*[NEAR] * 7, link(100)]
    assert period(start(8e9, sites, 2000).go(20.0)) <= 12
    assert period(start(8e9, sites, 2000, data="unlike").go(20.0)) == 204


def test_guest_that_plays_slow_sets_neither_the_pace_nor_the_end() -> None:
    run = start(1e9, [NEAR, Island("x", STEP_S, link=link(10), is_guest=True)], 100).go(100.0)
    assert period(run) <= 24 and "it needs" in run["x"].core.state.warning
    run.until(lambda: run["a"].over_code == ENDED, 130.0)


def test_rounds_wait_for_the_syncers_own_merging() -> None:
    run = start(1e9, [NEAR, NEAR], 1000, busy_s=20.0).go(1500.0)
    assert run.syncer.status()["pace"].startswith("a round takes 96 steps, because the syncer")
    assert run.syncer.state.merge_s < 30.0, "merges don't queue up"


def test_site_that_never_counts_stops_after_half_an_hour_and_the_others_go_on() -> None:
    run = start(8e9, [*[NEAR] * 3, link(10)], 2000)
    thin = run.world.learners["d"]
    run.until(lambda: bool(thin.over_code), 2400.0)
    assert thin.over_code == TOO_SLOW and run.now_s > 1800.0 and period(run) <= 24


def test_near_site_does_not_run_ahead_while_a_thin_link_is_first_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As with distilgpt2, whose fragments have two tiles: the first measurement takes as long."""
    monkeypatch.setattr("atoll.simulator.learner_node.MEASURED_AFTER_S", 60.0)
    run = start(8e7, [NEAR, Island("b", STEP_S, link=link(1.4), joins_at_s=2.0)], 600).go(120.0)
    assert sum(fragment.version for fragment in run.syncer.state.fragments) < P
    assert min(finish(run).values()) > 0.9
