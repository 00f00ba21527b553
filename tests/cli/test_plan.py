"""`atoll plan`: its output, and errors with their fix."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from atoll.run.run_file import parse
from cli.served import command

EXAMPLE = Path(__file__).parents[2] / "examples" / "plan" / "four-regions.toml"
SMALL = ("--params", "10M", "--step-s", 1, "--sites", 2, "--up-mbit-s", 100)


def plan(*options: object) -> int:
    return command("plan", *options)


def test_printed_settings_are_a_valid_run_file(capsys):
    assert plan(EXAMPLE) == 0
    said = capsys.readouterr().out
    lines = said.partition("run file:")[2].partition("One step up")[0]
    run = parse(tomllib.loads(f"{lines}\n[run]\nrun = 'a'\nbudget_tokens = 1"))
    assert plan(EXAMPLE, "--json") == 0
    settings = json.loads(capsys.readouterr().out)["settings"]
    protocol = run.protocol
    assert protocol.M == 4 and settings["P"] == protocol.P and settings["H"] == protocol.H
    assert settings["first_H"] == protocol.first_H > protocol.shortest_H
    assert (run.uplink, run.merge.downlink_codec) == ("int4", "int4")


def test_options_describe_equal_sites(capsys):
    assert plan(*SMALL, "--bucket", 0.09, "--pretrained", "--json") == 0
    document = json.loads(capsys.readouterr().out)
    assert document["rule"] == "mean"
    assert document["settings"]["M"] == 2 and not document["trouble"]
    assert document["cost"]["egress"] > 0 and document["cost"]["requests"] > 0


def test_a_plan_that_cannot_work_says_so_and_exits_with_one(capsys):
    assert plan("--params", "1B", "--step-s", 1, "--sites", 2, "--up-mbit-s", 5, "--json") == 1
    document = json.loads(capsys.readouterr().out)
    assert "site-1's link would be" in document["trouble"]


@pytest.mark.parametrize(
    ("options", "fix"),
    [
        ((), "--params is missing"),
        (("--params", "12B"), "--step-s is missing"),
        (("--params", "lots", "--step-s", 1), "write it as 12e9"),
        (("--params", "1B", "--step-s", 1, "--budget", 5), "set price_per_hour"),
        ((EXAMPLE, "--params", "1B"), "remove --params"),
        ((EXAMPLE, "--sites", 4, "--up-mbit-s", 10), "remove --sites, --up-mbit-s"),
        (("nowhere.toml",), "can't read"),
    ],
)
def test_a_mistake_names_the_fix(options, fix, capsys):
    assert plan(*options) == 2
    assert fix in capsys.readouterr().err


def test_more_bits_than_the_default_are_explained(capsys):
    assert plan(*SMALL) == 0
    said = " ".join(capsys.readouterr().out.split())
    assert 'uplink = "bf16"' in said and "Runs use int4 by default" in said
    assert "With int4, traffic would be 27% of the figures below" in said
    assert plan(*SMALL, "--up-mbit-s", 0.1) == 1
    said = capsys.readouterr().out
    assert 'downlink_codec = "int4"' in said and "by default" not in said
