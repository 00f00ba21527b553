"""The bandwidth formulas agree with bytes counted on a simulated network, and with the paper."""

from __future__ import annotations

import pytest

from atoll.tensors.sizes import encoded_bytes
from bandwidth_counted import WindowedLane, count, thin_line
from bandwidth_formulas import (
    SYSTEMS,
    TABLE_13,
    UTILISATIONS,
    Job,
    Row,
    System,
    average_bytes_s,
    gigabits,
    need_of,
    needed_bytes_s,
    peak_bytes_s,
    utilisation,
)

FIVE = Job(5_000_000_000, 1.0, 2)
WAITING: tuple[System, ...] = ("data-parallel", "diloco", "streaming")


def test_the_averages_are_bytes_over_time() -> None:
    assert gigabits(average_bytes_s(FIVE, "data-parallel")) == pytest.approx(80.0)
    assert gigabits(average_bytes_s(FIVE, "decoupled")) == pytest.approx(80 / 24)
    eight = Job(5_000_000_000, 1.0, 8, "int4")
    sizes = sum(encoded_bytes("int4", each) for each in eight.fragment_numels)
    assert eight.round_bytes == sizes == pytest.approx(5e9 * 4.25 / 8, rel=1e-6)
    assert gigabits(average_bytes_s(eight, "data-parallel")) == pytest.approx(140.0)


def test_peak_equals_average_if_every_step_sends_a_fragment() -> None:
    for system in ("streaming", "decoupled"):
        ratio = peak_bytes_s(FIVE, system) / average_bytes_s(FIVE, system)
        assert ratio == pytest.approx(1.0, rel=1e-6)
    few = Job(5_000_000_000, 1.0, 2, P=6)
    assert peak_bytes_s(few, "decoupled") == pytest.approx(4 * average_bytes_s(few, "decoupled"))
    assert peak_bytes_s(few, "streaming") == pytest.approx(2 * average_bytes_s(few, "streaming"))
    assert gigabits(peak_bytes_s(FIVE, "diloco")) == pytest.approx(80.0)


@pytest.mark.parametrize("system", SYSTEMS)
def test_needed_rate_is_the_lowest_that_reaches_the_utilisation(system: System) -> None:
    need = need_of(FIVE, system)
    rates = list(need.needed_bytes_s.values())
    assert rates == sorted(rates)
    for wanted, rate in need.needed_bytes_s.items():
        assert utilisation(FIVE, system, rate) >= wanted
        assert utilisation(FIVE, system, 0.99 * rate) < wanted


@pytest.mark.slow
@pytest.mark.parametrize("system", WAITING)
@pytest.mark.parametrize("wanted", [UTILISATIONS[0], UTILISATIONS[-1]])
@pytest.mark.parametrize("shape", [(24, 24, 2), (6, 24, 2), (12, 24, 1)])
def test_a_ring_on_the_simulated_wire_agrees_with_the_formula(
    system: System, wanted: float, shape: tuple[int, int, int]
) -> None:
    P, H, tau = shape
    job = Job(1_000_000_000, 2.0, 3, "int8", P, H, tau)
    found = count(job, system, needed_bytes_s(job, system, wanted))
    assert found.utilisation == pytest.approx(wanted, rel=0.01)
    assert found.up_bytes_s == pytest.approx(wanted * average_bytes_s(job, system), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(("num_sites", "precision"), [(2, "bf16"), (4, "int4")])
def test_the_cores_on_the_simulated_wire_agree_with_the_formula(
    num_sites: int, precision: str
) -> None:
    job = Job(5_000_000_000, 1.0, num_sites, precision)  # type: ignore[arg-type]
    average = average_bytes_s(job, "decoupled")
    found = count(job, "decoupled", 1.1 * average)
    assert found.utilisation == pytest.approx(1.0, abs=0.01), "nobody waits"
    for rate in (found.up_bytes_s, found.down_bytes_s):
        assert rate == pytest.approx(average, rel=0.1)
    for rate in (found.peak_up_bytes_s, found.peak_down_bytes_s):
        assert rate <= 1.1 * peak_bytes_s(job, "decoupled") * 1.001


@pytest.mark.parametrize("row", [TABLE_13[0], TABLE_13[3]], ids=("two", "eight"))
def test_data_parallel_training_needs_what_the_paper_says_up_to_95_percent(row: Row) -> None:
    assert row.ours("data-parallel")[:4] == pytest.approx(row.published[:4], rel=0.03)


@pytest.mark.parametrize("row", TABLE_13)
def test_the_papers_assumptions_give_every_cell_of_its_table(row: Row) -> None:
    assert row.papers_way(step_s=1.0) == list(row.published)
    assert row.papers_way(step_s=5.0) == list(row.published_at_5_s)


@pytest.mark.slow
def test_slow_link_delays_merges_but_not_training() -> None:
    job = Job(5_000_000_000, 1.0, 2)
    average = average_bytes_s(job, "decoupled")
    thin, wide = thin_line(job, 0.5 * average), thin_line(job, 2 * average)
    assert thin.stall < 0.01 and wide.stall < 0.01
    assert thin.rounds < 0.7 and thin.participation < 0.9
    assert thin.merged > 0.9, "what misses a round is carried into a later one"
    assert wide.rounds > 0.98 and wide.merged > 0.98 and wide.participation > 0.9


def test_windows_count_every_byte_at_its_time() -> None:
    lane = WindowedLane(100.0, window_s=1.0)
    lane.send(0.5, 200)
    lane.send(2.5, 40)
    assert lane.windows == pytest.approx({0: 50, 1: 100, 2: 90})
    assert lane.most(0.5, 2.9) == pytest.approx(100), "only whole windows"
