"""The sync interval that follows from measurements, and the measurements themselves."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.core.ids import USUAL
from atoll.core.meter import Meter
from atoll.core.method.links import HEADROOM, SiteLink, SyncInterval, Timing
from atoll.core.method.sync_interval import LONGEST_INTERVAL, interval_for

TIMING = Timing(step_s=2.0, shortest_steps=24, run_steps=2000)


TUNING = replace(TIMING, coding_sizes={"int2": 0.5}, num_fragments=8)
NEW = replace(TUNING, is_new_model=True)


def site(name: str, round_s: float, missed_rounds: float = 0.0) -> SiteLink:
    return SiteLink(name, round_s, round_s, 100.0, 100.0, 1.0, missed_rounds)


@pytest.mark.parametrize(
    ("timing", "up_s", "down_s", "steps", "up", "down"),
    [
        (NEW, 30, 30, 18, USUAL, USUAL),
        (NEW, 60, 60, 18, "int2", "int2"),
        (NEW, 400, 400, 120, "int2", "int2"),
        (NEW, 400, 40, 120, "int2", USUAL),
        (NEW, 150, 400, 120, USUAL, "int2"),
        (TUNING, 400, 400, 240, USUAL, USUAL),
        (replace(NEW, merging_s=400), 300, 300, 240, USUAL, USUAL),
        (replace(NEW, shortest_steps=100), 150, 150, 90, USUAL, USUAL),
        (replace(NEW, step_s=0.01), 2, 2, 240, USUAL, USUAL),
    ],
    ids=["fits", "half", "long", "thin up", "thin down", "fine-tune", "merging", "H", "latency"],
)
def test_each_direction_has_the_most_bits_that_pay(
    timing: Timing, up_s: float, down_s: float, steps: int, up: str, down: str
) -> None:
    interval = interval_for(
        [site("a", 0), replace(site("b", up_s), down_s=down_s)], timing, SyncInterval()
    )
    assert (interval.steps, interval.up_codings, interval.down_coding) == (
        steps,
        {"a": USUAL, "b": up},
        down,
    )


def test_fine_tune_does_not_flap_between_bits_when_a_site_is_barely_worth_int4() -> None:
    def after(round_s: float, before: SyncInterval) -> SyncInterval:
        return interval_for(
            [site("a", 0), site("b", round_s)], replace(TUNING, run_steps=300), before
        )

    first_s = next(
        secs for secs in range(100, 1000) if after(secs, SyncInterval()).coding == "int2"
    )
    with_int2 = after(first_s, SyncInterval())
    assert after(0.95 * first_s, with_int2).coding == "int2"
    assert after(0.5 * first_s, with_int2).coding == USUAL


def test_short_run_does_not_go_back_for_a_site_that_it_has_left_far_behind() -> None:
    dropped, short = SyncInterval(too_slow={"b": (100.0, 200.0)}), replace(TIMING, run_steps=400)
    far_behind = [site("a", 0), site("b", 200, missed_rounds=10)]
    assert interval_for(far_behind, short, dropped).too_slow
    assert not interval_for(far_behind, short, SyncInterval()).too_slow
    assert not interval_for(far_behind, TIMING, dropped).too_slow, "a long run does"
    assert not interval_for([site("a", 0), site("b", 200)], short, dropped).too_slow


def test_bits_do_not_flap_near_a_limit() -> None:
    interval, found = SyncInterval(), []
    for round_s in (39, 41, 39, 35, 30, 39):
        interval = interval_for([site("a", round_s)], NEW, interval)
        found.append(interval.coding)
    assert found == [USUAL, "int2", "int2", "int2", USUAL, USUAL]


def test_close_case_stays_as_it_is() -> None:
    """Between these links, waiting for b is worth about as much as going on without it."""
    waiting, not_waiting = SyncInterval(), SyncInterval(too_slow={"b": (100.0, 200.0)})
    close = [
        round_s
        for round_s in range(1000, 3000, 50)
        if not interval_for([site("a", 0), site("b", round_s)], TIMING, waiting).too_slow
        and interval_for([site("a", 0), site("b", round_s)], TIMING, not_waiting).too_slow
    ]
    assert close and close[-1] > 1.1 * close[0]


@pytest.mark.parametrize(("missed", "steps"), [(0.0, 60), (0.5, 90), (10**6, 180)])
def test_backlog_lengthens_rounds_up_to_a_limit(missed: float, steps: int) -> None:
    assert (
        interval_for([site("a", 0), site("b", 100.0, missed)], TIMING, SyncInterval()).steps
        == steps
    )


@pytest.mark.slow
@pytest.mark.parametrize("timing", [TIMING, TUNING, NEW])
@given(st.lists(st.floats(0, 1e16), min_size=1, max_size=6), st.floats(1e-9, 1e6))
def test_every_site_fits_or_is_told_and_the_fastest_fits(
    timing: Timing, rounds_s: list[float], step_s: float
) -> None:
    sites = [site(str(number), round_s) for number, round_s in enumerate(sorted(rounds_s))]
    interval = interval_for(sites, replace(timing, step_s=step_s), SyncInterval())
    assert "0" not in interval.too_slow and 0 <= interval.steps <= LONGEST_INTERVAL
    has_s = max(24, interval.steps) * step_s
    for link in sites if interval.steps < LONGEST_INTERVAL else ():
        size = max(
            timing.relative_size_of(interval.up_codings[link.name]),
            timing.relative_size_of(interval.down_coding),
        )
        assert link.name in interval.too_slow or size * link.round_s <= HEADROOM * has_s


def test_speed_is_known_before_parallel_transfers_have_ended() -> None:
    meter = Meter()
    tiles = [meter.began(0.0) for _ in range(6)]
    assert meter.bytes_s == 0
    meter.ended(12.0, tiles[0], 4_000_000)
    assert meter.bytes_s == 2_000_000


def test_idle_time_failures_and_a_single_stall_do_not_count() -> None:
    meter, speeds = Meter(), []
    transfers = [(1.0, 100), (1.0, 100), (25.0, 100), (30.0, 0), (1.0, 100), *[(10.0, 100)] * 3]
    for number, (took_s, num_bytes) in enumerate(transfers):
        began_s = 100.0 * number
        meter.ended(began_s + took_s, meter.began(began_s), num_bytes)
        speeds.append(meter.bytes_s)
    assert speeds == [100, 100, 100, 100, 100, 10, 10, 10]


def test_stall_of_parallel_tiles_counts_once() -> None:
    meter, speeds = Meter(), []
    for number, took_s in enumerate([0.06, 0.06, 25.0, 0.06]):
        tiles = [meter.began(100.0 * number) for _ in range(6)]
        for tile in tiles:
            meter.ended(100.0 * number + took_s, tile, 1000)
        speeds.append(meter.bytes_s)
    assert speeds == [100_000] * 4
