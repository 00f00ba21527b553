"""Plans: predictions that agree with the real code."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from atoll.common.observe.tape.record import KEPT_BYTES
from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.core.settings import SettingsError
from atoll.launcher.config.plan_file import read_setup
from atoll.simulator import costs
from atoll.simulator.jobs import PlayedJob
from atoll.simulator.predict import job_of, predict
from atoll.simulator.prediction import Prediction
from atoll.simulator.prediction_input import Bucket, PredictedSite, Setup, SyncerPlace, setup_from
from atoll.tensors.needs import LIFTED_BYTES_PER_PARAM
from atoll.tensors.sizes import encoded_bytes

EXAMPLE = Path(__file__).parents[2] / "examples" / "plan" / "four-regions.toml"
RESULTS = Path(__file__).parents[2] / "benchmarks" / "results"


def regions(rate_mbit_s: float, num: int = 4, **changes: object) -> Setup:
    """The published case: 12 billion parameters, in regions with 2 to 5 Gbit/s."""
    site = PredictedSite("region", 3.0, 4_000_000, rate_mbit_s, rate_mbit_s)
    sites = tuple(replace(site, name=f"region-{each}") for each in range(num))
    return replace(Setup(12_000_000_000, sites), **changes)  # type: ignore[arg-type]


@pytest.mark.slow
def test_four_regions_with_2_gbit_are_over_twenty_times_faster() -> None:
    predicted = predict(regions(2000.0))
    assert predict(regions(2000.0, syncer=SyncerPlace(cores=8))).H > 3 * 29
    ring_s = 2 * 3 / 4 * 2 * 12e9 * 8 / 2e9 + 6 * 0.04
    assert predicted.data_parallel_step_s == pytest.approx(3 + ring_s - 2)
    assert predicted.times_data_parallel > 20
    assert (predicted.P, predicted.H, predicted.uplink) == (24, 29, "int4")
    assert not predicted.trouble


@pytest.mark.slow
def test_first_rounds_are_as_short_as_the_links_allow() -> None:
    sites = tuple(replace(site, gpus=1) for site in regions(1000.0, num=2).sites)
    assert predict(regions(1000.0, sites=sites, pretrained=True)).first_H == 21
    assert predict(regions(1000.0, sites=sites, params=10**8)).first_H == 6


@pytest.mark.slow
@pytest.mark.extended
def test_extrapolated_time_is_that_of_the_whole_job() -> None:
    setup = regions(100.0, num=2, params=10**9, steps=2000, pretrained=True)
    setup = replace(setup, sites=tuple(replace(site, pauses=((200, 30),)) for site in setup.sites))
    whole = PlayedJob(job_of(setup)).play()
    assert predict(setup).uninterrupted_s == pytest.approx(whole.took_s, rel=0.02)


@pytest.mark.slow
def test_new_model_on_a_thin_uplink_is_planned_with_fewer_bits_there() -> None:
    near, far = PredictedSite("near", 2.0), PredictedSite("far", 2.0, up_mbit_s=20.0)
    predicted = predict(Setup(10**9, (near, far)))
    assert (predicted.uplink_of(near), predicted.uplink_of(far)) == ("int4", "int2")
    assert predicted.downlink == "int4"
    assert predicted.H == 64 and predicted.link_utilization(far) == pytest.approx(1 / 1.2, rel=0.01)


def test_short_first_rounds_cost_traffic() -> None:
    site = PredictedSite("a", 1.0, step_tokens=1, egress_per_gb=1.0)
    setup = Setup(10**9, (site,), tokens=2400, pretrained=True)
    steady = Prediction(setup, 8, 24, 24, "bf16", "bf16", uninterrupted_s=2400.0)
    assert steady.cost["egress"] == pytest.approx(100 * 2)
    # The first 80 rounds grow from 6 steps to 24, and take 1,152 steps. 52 more rounds follow.
    assert replace(steady, first_H=6).cost["egress"] == pytest.approx(132 * 2)


@pytest.mark.parametrize(
    ("params", "pretrained", "rule"),
    [(10**8, False, "lifted"), (10**10, False, "lifted"), (10**9, True, "mean")],
)
def test_plan_assumes_the_rule_that_auto_takes(params: int, pretrained: bool, rule: str) -> None:
    setup = regions(2000.0, params=params, pretrained=pretrained)
    assert Prediction(setup, 24, 24, 24, "int4", "int4").rule == rule


@pytest.mark.slow
@pytest.mark.parametrize(
    "syncer", [SyncerPlace(cores=1), SyncerPlace(disk_mb_s=100), SyncerPlace(down_mbit_s=1000)]
)
@pytest.mark.extended
def test_small_syncer_lengthens_rounds(syncer: SyncerPlace) -> None:
    assert predict(regions(5000.0, syncer=syncer)).H > 29


@pytest.mark.slow
def test_syncer_without_memory_for_the_uploads_is_named() -> None:
    assert "has 4 GB" in predict(regions(5000.0, syncer=SyncerPlace(memory_gb=4))).trouble


@pytest.mark.slow
def test_site_with_a_hopeless_link_is_left_out_with_the_speed_that_it_needs() -> None:
    setup = regions(2000.0)
    thin = replace(setup.sites[0], name="hut", up_mbit_s=4.0)
    found = predict(replace(setup, sites=(*setup.sites, thin)))
    (has, needs), H = found.interval.too_slow["hut"], found.H
    assert found.setup.sites == setup.sites and has == pytest.approx(4.0)
    better = predict(replace(setup, sites=(*setup.sites, replace(thin, up_mbit_s=needs))))
    assert not better.interval.too_slow and better.H <= 2 * H, "it may trade steps for more bits"


def test_planned_traffic_is_the_encoded_model_once_per_round() -> None:
    setup = regions(2000.0)
    slow = replace(setup.sites[1], step_s=6.0)
    predicted = Prediction(replace(setup, sites=(setup.sites[0], slow)), 24, 24, 24, "int4", "int8")
    assert predicted.up_bytes_s == pytest.approx(encoded_bytes("int4", 12_000_000_000) / 72)
    assert predicted.down_bytes_s == pytest.approx(encoded_bytes("int8", 12_000_000_000) / 72)


@pytest.mark.slow
def test_version_0_travels_in_its_dtype_and_a_late_learner_gets_fp32() -> None:
    predicted = Prediction(regions(1000.0), 24, 24, 24, "int4", "int4")
    site, bf16_s = predicted.setup.sites[0], 24e9 * 8 / 1e9
    for changes, times in (({}, 2), ({"pretrained": True}, 1 / 4), ({"dtype": "fp32"}, 4)):
        start_s = predict(regions(1000.0, steps=500, **changes)).start_s
        assert times * bf16_s < start_s < times * bf16_s + 40, "reading the weights takes the rest"
    assert predicted.join_s(site) == pytest.approx(2 * bf16_s + 0.08)
    in_bucket = replace(predicted, setup=regions(1000.0, bucket=Bucket(latency_ms=0)))
    increments_s = 4 * encoded_bytes("int4", 12 * 10**9) * 8 / 1e9
    assert in_bucket.join_s(site) == pytest.approx(predicted.join_s(site) + increments_s)


def test_state_beyond_a_third_of_the_memory_goes_to_disk() -> None:
    large, small = (
        Prediction(regions(5000.0, syncer=SyncerPlace(memory_gb=each)), 24, 24, 24, "int4", "int4")
        for each in (72, 45)
    )
    assert (large.state_on_disk_bytes, small.state_on_disk_bytes) == pytest.approx((0, 9e9), abs=1)
    others_bytes = (
        large.upload_memory_bytes + 9 * costs.PROCESS_BYTES + LIFTED_BYTES_PER_PARAM * 0.5e9
    )
    assert large.memory_bytes - others_bytes == pytest.approx(24e9)
    assert small.disk_bytes - large.disk_bytes == pytest.approx(9e9)
    assert small.disk_bytes_s - large.disk_bytes_s == pytest.approx(2 * 9e9 / 72)


@pytest.mark.parametrize(
    ("step_s", "rounds_per_full_copy", "copy_rounds"),
    [(0.5, 25, 25), (3.0, 12.5, 25), (30.0, 1.25, 15)],
)
def test_planned_disk_includes_all_snapshots(
    step_s: float, rounds_per_full_copy: float, copy_rounds: float
) -> None:
    predicted = Prediction(Setup(1000, (PredictedSite("a", step_s),)), 8, 16, 16, "int4", "int4")
    increment = encoded_bytes("int4", 1000)
    written = (increment + 4000 / copy_rounds) / (16 * step_s)
    assert predicted.disk_bytes_s == pytest.approx(2 * written)
    num_increments = KEPT_INCREMENTS + copy_rounds + rounds_per_full_copy
    assert predicted.disk_bytes - KEPT_BYTES == pytest.approx(3 * 4000 + num_increments * increment)
    assert predicted.rollback_bytes == 10 * round(4000 + copy_rounds / 2 * increment)


def test_cost_is_hours_times_prices_and_bytes_times_egress() -> None:
    site = PredictedSite("a", 1.0, price_per_hour=10.0, egress_per_gb=0.1)
    place = SyncerPlace(price_per_hour=2.0, egress_per_gb=0.2)
    setup = Setup(10**9, (site, replace(site, name="b")), place)
    hour = Prediction(setup, 24, 24, 24, "bf16", "bf16").hourly()
    per_learner_gb = 3600 / 24 * 2
    assert (hour["computing"], hour["syncer"]) == (20.0, 2.0)
    assert hour["egress"] == pytest.approx(2 * per_learner_gb * 0.3)


def test_interruption_costs_the_return_the_join_and_half_a_round() -> None:
    spot = PredictedSite("a", 15.0, interruptions_per_hour=1.0, return_s=900.0)
    setup = Setup(10**9, (spot, replace(spot, name="b")), pretrained=True)
    predicted = Prediction(setup, 24, 24, 24, "bf16", "bf16")
    gone_s = 900 + predicted.join_s(spot) + 12 * 15
    assert predicted.goodput == pytest.approx(3600 / (3600 + gone_s))
    new = replace(predicted, setup=replace(setup, pretrained=False))
    assert new.goodput == predicted.goodput


def test_plan_agrees_with_the_benchmark_of_twelve_billion_parameters() -> None:
    measured = json.loads((RESULTS / "large_syncer-12b-4-learners-mean.json").read_text())
    params, P = measured["parameters"], measured["P"]
    place = SyncerPlace(cores=measured["machine"]["cores"])
    setup = regions(0.0, measured["M"], params=params, syncer=place, pretrained=True)
    predicted, cost = Prediction(setup, P, P, P, "int4", "int4"), measured["rounds"][-1]["cost"]
    assert (predicted.rule, predicted.num_mergers) == (measured["rule"], measured["mergers"])
    planned_s = {
        **{part: predicted.cpu_s[part] for part in ("decide", "receive", "merge", "serve")},
        "start": costs.STORE_INITIAL_S_PER_PARAM * params,
    }
    cost["start"] = measured["start"]["cost"]
    per_billion = {part: each / params * 1e9 for part, each in planned_s.items()}
    expected = {part: cost[part] for part in planned_s}
    assert per_billion == pytest.approx(expected, rel=0.25), "update src/atoll/simulator/costs.py"


def test_plan_agrees_with_the_benchmark_of_lifted_merges() -> None:
    """That has a few layers of a model with 12 billion parameters."""
    measured = json.loads((RESULTS / "large_syncer-1b-4-learners-lifted.json").read_text())
    cost = costs.merge_s(12 * 10**9, measured["M"], "lifted") / 12
    assert cost == pytest.approx(measured["rounds"][-1]["cost"]["merge"], rel=0.25)


def test_plan_agrees_with_the_benchmark_of_snapshots() -> None:
    measured = json.loads((RESULTS / "default_costs-plain-install.json").read_text())
    cost = measured["snapshots"]["share"] * measured["syncer"]["105m"]["cost"]
    predicted = Prediction(Setup(10**9, (PredictedSite("a", 0.2),)), 8, 24, 24, "int4", "int4")
    assert predicted.rounds_per_full_copy == 25
    assert predicted.cpu_s["snapshots"] == pytest.approx(cost, rel=0.25)


def test_plan_agrees_with_the_benchmark_of_a_late_learner() -> None:
    measured = json.loads((RESULTS / "default_costs-plain-install.json").read_text())["late"]
    predicted = Prediction(Setup(10**9, (PredictedSite("a", 0.2),)), 8, 24, 24, "int4", "int4")
    assert predicted.join_cpu_s(measured["rounds"]) == pytest.approx(measured["cost"], rel=0.25)


@pytest.mark.parametrize("case", ["fsdp", "ddp", "zero3"])
def test_plan_agrees_with_the_benchmark_of_a_real_site(case: str) -> None:
    measured = json.loads((RESULTS / f"large_island-537m-{case}.json").read_text())
    params, site = measured["parameters"], measured["site"]
    needs = costs.needs_per_gpu(params, 8, measured["ranks"], 4 if case == "zero3" else 2, "int4")
    assert (
        pytest.approx(site["processor"] - site["between_steps"], rel=0.25) == costs.LEARNER_S * 1e9
    )
    assert measured["ranks"] * needs.host / params == pytest.approx(site["host"], rel=0.25)
    if case != "ddp":
        assert measured["ranks"] * needs.device / params == pytest.approx(site["device"], rel=0.1)


def test_more_gpus_divide_a_sites_work() -> None:
    one, many = (
        Prediction(
            Setup(8 * 10**9, (PredictedSite("a", 3.0, gpus=gpus, nodes=nodes),)),
            8,
            24,
            24,
            "int4",
            "int4",
        )
        for gpus, nodes in ((1, 1), ("H100:8", 2))
    )
    assert one.learner_s == pytest.approx(16 * many.learner_s)
    assert one.learner_bytes["device"] == 16 * many.learner_bytes["device"] == 8 * 10**9


@pytest.mark.slow
def test_the_example_is_read() -> None:
    setup = read_setup(EXAMPLE)
    assert setup.params == 12_000_000_000 and len(setup.sites) == 4
    assert setup.sites[3].interruptions_per_hour == 0.25
    assert not predict(setup).trouble


@pytest.mark.parametrize(
    ("change", "fix"),
    [
        ({"params": "many"}, r"Expected `int`, got `str` - at `\$.params`"),
        ({"site": []}, r"add a \[\[site\]\]"),
        ({"site": [{"name": "a", "step_s": 1.0, "step_token": 2}]}, "did you mean 'step_tokens'"),
        ({"site": [{"name": "a"}]}, "step_s"),
        ({"site": [{"name": "a", "step_s": 0}]}, "> 0.0 - at `.*step_s`"),
        ({"site": [{"name": "a", "step_s": 1.0, "latency_ms": -1}]}, ">= 0.0"),
        ({"site": [{"name": "a", "step_s": 1}, {"name": "a", "step_s": 1}]}, "the same name"),
        ({"tokens": 1e9, "steps": 5}, "use only one of them"),
        ({"syncer": {"cores": 0}}, ">= 1"),
    ],
)
def test_a_mistake_names_the_fix(change: dict[str, object], fix: str) -> None:
    plain: dict[str, object] = {"params": 1e9, "site": [{"name": "a", "step_s": 1.0}]}
    with pytest.raises(SettingsError, match=fix):
        setup_from({**plain, **change})
