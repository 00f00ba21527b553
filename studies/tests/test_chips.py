"""Simulated chip failures, compared with formulas and with timelines worked out by hand."""

from __future__ import annotations

import math
import random
from dataclasses import replace
from statistics import fmean, pstdev

import pytest

from chips.island import (
    AT_ONCE,
    CHIPS,
    YEAR_S,
    ChipIsland,
    Failures,
    Job,
    ReturnDelay,
    Site,
    StepEnd,
    elastic_island,
    restarting_island,
    rigid_island,
)

DAY_S = 86_400.0


@pytest.mark.slow
def test_failures_are_a_poisson_process_with_the_given_rate() -> None:
    failures = Failures(10_000, 60.0, AT_ONCE, "poisson")
    failures.begin(0.0)
    per_hour = [failures.until(3600.0 * (hour + 1)).failed for hour in range(4000)]
    num = sum(per_hour)
    assert abs(num - 240_000) < 4 * math.sqrt(240_000)
    assert pstdev(per_hour) ** 2 / fmean(per_hour) == pytest.approx(1.0, abs=0.1)


def test_each_chip_fails_once_per_mean_time() -> None:
    island = rigid_island(Site(1_200_000, 1.0, "rate"), CHIPS)
    island.failures.until(10 * 86_400.0)
    expected = 10 * 86_400.0 * 1_200_000 / YEAR_S
    assert abs(island.failures.num_failures - expected) < 4 * math.sqrt(expected)
    apart_s = YEAR_S / 1_200_000
    assert apart_s == pytest.approx(26.3, abs=0.1), "the published 26 s"


@pytest.mark.parametrize(("shape", "power"), [(0.8, 2), (1.0, 1), (1.7, 3)])
def test_the_mean_return_is_that_of_an_exponentiated_weibull(shape: float, power: int) -> None:
    """Its closed form for a whole power."""
    signed = (
        (-1) ** j * math.comb(power - 1, j) * power / (j + 1) ** (1 + 1 / shape)
        for j in range(power)
    )
    mean_s = 500.0 * math.gamma(1 + 1 / shape) * math.fsum(signed)
    delay, dice = ReturnDelay(500.0, shape, float(power)), random.Random(1)
    assert delay.mean_s() == pytest.approx(mean_s, rel=2e-3)
    drawn = [delay.draw_s(dice) for _ in range(40_000)]
    assert fmean(drawn) == pytest.approx(mean_s, rel=0.03)
    below = (1 - math.exp(-((300.0 / 500.0) ** shape))) ** power
    assert sum(each <= 300.0 for each in drawn) / len(drawn) == pytest.approx(below, abs=0.01)


@pytest.mark.slow
def test_number_of_missing_slices_is_rate_times_delay() -> None:
    island = elastic_island(Site(1_200_000, 1.0, "away"), CHIPS)
    away = []
    for hour in range(600):
        away.append(island.num_slices - island.failures.num_present)
        island.failures.until(3600.0 * (hour + 1))
    expected = 1_200_000 / YEAR_S * CHIPS.returns.mean_s()
    assert fmean(away[:5]) == pytest.approx(expected, rel=0.4), "from the beginning on"
    assert fmean(away) == pytest.approx(expected, rel=0.05)


def test_failures_do_not_depend_on_the_time_between_queries() -> None:
    def history(stride_s: float) -> tuple[int, int, float]:
        failures = Failures(50, 30.0, CHIPS.returns, "asked")
        failures.begin(0.0)
        failed = returned = 0
        at_s = 0.0
        while at_s < 20_000.0:
            at_s += stride_s
            change = failures.until(at_s)
            failed, returned = failed + change.failed, returned + change.returned
        return failed, returned, failures.next_s()

    assert history(10.0) == history(1000.0)


def test_missing_slice_cannot_fail_again() -> None:
    failures = Failures(3, 1.0, ReturnDelay(1e9, 1.0, 1.0), "gone")
    failures.begin(0.0)
    assert failures.until(1000.0).failed == 3
    assert failures.num_present == 0
    assert failures.next_return_s() > 1000.0


class After(ReturnDelay):
    """Every slice is back after the same time."""

    def draw_s(self, dice: random.Random) -> float:
        return self.scale_s


class Timetable(Failures):
    """Failures at the times in a list. Each hits a slice that is present."""

    def __init__(self, num_slices: int, failures_s: list[float], back_s: float):
        self.times = failures_s
        super().__init__(num_slices, 1.0, After(back_s, 1.0, 1.0), "timetable")
        self.begin(0.0)

    def begin(self, at_s: float) -> None:
        self._gaps = [b - a for a, b in zip([at_s, *self.times], self.times, strict=False)]
        super().begin(at_s)

    def _gap_s(self) -> float:
        return self._gaps.pop(0) if self._gaps else math.inf


def island_of(failures_s: list[float], back_s: float, num_slices: int = 1000) -> ChipIsland:
    """An island that pauses 6 s for a failure, 4 s for a return and 50 s for a restart."""
    return ChipIsland(Timetable(num_slices, failures_s, back_s), 6.0, 4.0, 50.0)


def test_several_failures_in_a_step_cost_one_pause() -> None:
    island = island_of([12.0, 13.0, 14.0], back_s=1000.0)
    assert island.step_ends(10.0) == StepEnd(1000, 0.0)
    assert island.step_ends(20.0) == StepEnd(997, 6.0), "the others finish the step"
    assert island.step_ends(36.0) == StepEnd(997, 0.0), "and go on with fewer"


def test_failure_during_a_pause_does_not_restart_it() -> None:
    island = island_of([12.0, 23.0, 25.9], back_s=1000.0)
    assert island.step_ends(20.0) == StepEnd(999, 6.0)
    assert island.num_active == 997, "the new mesh is without those that failed in the pause"
    assert island.step_ends(36.0) == StepEnd(997, 0.0)
    assert island.paused_s == 6.0


def test_returning_slice_costs_a_pause_after_the_step() -> None:
    island = island_of([12.0], back_s=20.0)
    assert island.step_ends(20.0) == StepEnd(999, 6.0)
    assert island.step_ends(36.0) == StepEnd(999, 4.0), "it came back at 32 and did not train"
    assert island.step_ends(50.0) == StepEnd(1000, 0.0)
    assert (island.num_pauses, island.paused_s) == (2, 10.0)


def test_return_and_failure_in_one_step_cost_one_pause() -> None:
    island = island_of([12.0, 31.0], back_s=20.0)
    assert island.step_ends(20.0) == StepEnd(999, 6.0)
    assert island.step_ends(36.0) == StepEnd(998, 6.0)
    assert island.num_active == 999


def test_island_without_slices_stops_until_one_returns() -> None:
    island = island_of([12.0], back_s=100.0, num_slices=1)
    assert island.step_ends(20.0) == StepEnd(0, 112.0 + 50.0 - 20.0, is_dead=True)
    assert island.step_ends(172.0) == StepEnd(1, 0.0)


def test_a_rigid_job_starts_again_on_spares() -> None:
    island = ChipIsland(Timetable(10, [12.0, 15.0, 40.0], 0.0), 90.0, 0.0, 90.0)
    island.failures.returns = AT_ONCE
    end = island.step_ends(20.0)
    assert end.pause_s == 90.0, "the failure at 40 does not begin it again"
    assert island.num_active == 10
    assert island.step_ends(120.0) == StepEnd(10, 0.0)


@pytest.mark.slow
@pytest.mark.parametrize("make", [elastic_island, rigid_island])
@pytest.mark.parametrize("chips", [10_000, 1_200_000])
def test_skipping_quiet_steps_changes_nothing(make, chips: int) -> None:
    site = Site(chips, 1.0, "twice")
    step_by_step = Job(make(site, CHIPS), CHIPS.step_s, fast_forward=False)
    quick = Job(make(site, CHIPS), CHIPS.step_s)
    for end_s in (1000.0, DAY_S, 4 * DAY_S):
        step_by_step.run_until(end_s)
        quick.run_until(end_s)
        for name in ("now_s", "useful_slice_s", "up_s", "absent_slice_s"):
            assert getattr(quick, name) == pytest.approx(getattr(step_by_step, name), rel=1e-9)
        assert quick.island.failures.num_failures == step_by_step.island.failures.num_failures


@pytest.mark.slow
@pytest.mark.parametrize("chips", [150_000, 600_000, 2_400_000])
def test_jobs_agree_with_the_closed_form(chips: int) -> None:
    """A pause follows a step with a failure, a cheaper one a step with a return only."""
    at_once = replace(CHIPS, slice_chips=1)
    quiet = math.exp(-chips / YEAR_S * CHIPS.step_s)
    pauses = {
        elastic_island: (1 - quiet) * CHIPS.scale_down_s + quiet * (1 - quiet) * CHIPS.scale_up_s,
        rigid_island: (1 - quiet) * CHIPS.restart_s,
    }
    for make, pause_s in pauses.items():
        job = Job(make(Site(chips, 1.0, "closed"), at_once), CHIPS.step_s)
        job.run_until(10 * DAY_S)
        share = job.useful_slice_s / job.now_s / job.island.num_slices
        expected = CHIPS.step_s / (CHIPS.step_s + pause_s)
        assert share == pytest.approx(expected, abs=0.008)


def test_atoll_site_loses_its_step_and_its_process_with_each_failure() -> None:
    island = restarting_island(Site(100_000, 1.0, "seed"), CHIPS)
    fails_at_s = island.failures.next_s()
    assert island.step_ends(fails_at_s / 2) == StepEnd(island.num_slices, 0.0)
    assert island.step_ends(fails_at_s) == StepEnd(0, CHIPS.restart_s, is_dead=True)
