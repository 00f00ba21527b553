"""`atoll plan`: its output, and errors with their fix."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from cli.served import command

EXAMPLE = Path(__file__).parents[2] / "examples" / "plan" / "four-regions.toml"
SMALL = ("--params", "10M", "--step-s", 1, "--sites", 2, "--up-mbit-s", 100)


def plan(*options: object) -> int:
    return command("plan", *options)


@pytest.mark.slow
def test_plan_says_how_long_a_round_takes_and_why(capsys):
    assert plan(EXAMPLE) == 0
    assert "29 steps" in capsys.readouterr().out
    assert (
        plan("--params", "8B", "--step-s", 2, "--sites", 2, "--up-mbit-s", 100, "--pretrained") == 0
    )
    said = " ".join(capsys.readouterr().out.split())
    assert "a round 204 steps" in said and "'s link (100 Mbit/s)" in said


@pytest.mark.slow
def test_divided_batch_sends_more_in_the_same_time(capsys):
    documents = []
    for accumulation in (1, 8):
        job = ("--params", "42M", "--pretrained", "--step-s", 15, "--steps", 200, "--egress", 1)
        assert plan(*job, "--accumulation", accumulation, "--json") == 0
        documents.append(json.loads(capsys.readouterr().out))
    whole, divided = documents
    assert divided["division"] == 4 and divided["hours"] == pytest.approx(whole["hours"], rel=0.05)
    assert divided["cost"]["egress"] == pytest.approx(4 * whole["cost"]["egress"], rel=0.1)


@pytest.mark.slow
def test_options_describe_equal_sites(capsys):
    assert plan(*SMALL, "--bucket", 0.09, "--pretrained", "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert document["rule"] == "mean"
    assert document["sync_interval"] == 24 and not document["trouble"]
    assert document["cost"]["egress"] > 0 and document["cost"]["requests"] > 0


@pytest.mark.slow
def test_a_plan_that_cannot_work_says_so_and_exits_with_one(capsys):
    assert plan("--params", "400B", "--step-s", 10, "--sites", 4, "--json") == 1
    assert "GB for the uploads" in json.loads(capsys.readouterr().out)["trouble"]


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ((), "--params is missing"),
        (("--params", "12B"), "--step-s is missing"),
        (("--params", "lots", "--step-s", 1), "write it as 12e9"),
        ((EXAMPLE, "--params", "1B"), "remove --params"),
        ((EXAMPLE, "--sites", 4, "--up-mbit-s", 10), "remove --sites, --up-mbit-s"),
        (("nowhere.toml",), "there is no run file"),
    ],
)
def test_a_mistake_names_the_fix(options, fix, capsys):
    assert plan(*options) == 2
    assert fix in capsys.readouterr().err


@pytest.mark.slow
def test_plan_names_the_syncers_link_if_that_is_the_limit(capsys):
    job = ("--params", "8B", "--pretrained", "--step-s", 5, "--steps", 800)
    assert command("plan", *job, "--syncer-mbit-s", 1000) == 0
    assert "because of the syncer's link" in " ".join(capsys.readouterr().out.split())


@pytest.mark.slow
def test_short_run_is_told_what_to_expect(capsys):
    job = ("--params", "42M", "--pretrained", "--step-s", 15, "--accumulation", 8)
    assert plan(*job, "--steps", 40, "--gpus", 1) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "8 merges the model may be worse than one machine's" in said


@pytest.mark.slow
def test_lora_only_sends_its_adapters_and_needs_fewer_steps(capsys):
    job = ("--params", "8B", "--lora-rank", 16, "--step-s", 15, "--accumulation", 8)
    assert plan(*job, "--steps", 40, "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert document["trained_params"] == pytest.approx(41_943_040, rel=0.05), "as in Llama 3"
    assert (document["rule"], document["outlook"]) == ("mean", [])


@pytest.mark.slow
def test_new_model_is_shown_the_trade_of_other_rounds(capsys):
    """A billion values in 4 bits, with their scales, are 4,250 Mbit. A step takes 4 seconds."""
    assert plan("--params", "1B", "--step-s", 4, "--steps", 100_000) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert "other rounds 4 / 12 / 48 steps need 270 Mbit/s, 89 Mbit/s, 22 Mbit/s" in said
