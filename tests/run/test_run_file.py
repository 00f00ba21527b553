"""Run files: those of the project are valid, and errors name their fix."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from atoll.core.settings import SettingsError, names_for_users
from atoll.run.run_file import (
    LocalSettings,
    dump,
    parse,
    read_run_file,
    to_plain,
    write_resolved,
)
from atoll.run.sites import LaunchTable, SiteTable
from atoll.tensors.settings import OuterSettings
from atoll.train.settings import DataSettings, ModelSettings, TrainSettings

ROOT = Path(__file__).resolve().parents[2]
FILES = sorted([*ROOT.glob("configs/*.toml"), ROOT / "src/atoll/cli/demo.toml"])
SMALL = {"run": {"run": "x", "budget_tokens": 100}, "train": {"model": {}}}


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.name)
def test_run_files_of_the_project_are_valid_and_complete(path: Path, tmp_path: Path) -> None:
    run = read_run_file(path)
    write_resolved(tmp_path / "run.toml", run)
    assert read_run_file(tmp_path / "run.toml") == run


def test_there_are_run_files() -> None:
    assert len(FILES) >= 3


@pytest.mark.parametrize(
    ("tables", "fix"),
    [
        ({"protcol": {}}, "did you mean 'protocol'"),
        ({"protocol": {"reciept": 1}}, "did you mean 'receipt'"),
        ({"protocol": {"gamma": 0.5}}, "unknown setting 'gamma'"),
        ({"protocol": 3}, "protocol = 3: this has to be a table"),
        ({"train": 3}, "train = 3: this has to be a table"),
        ({"run": {"fragment_sizes": [1]}}, "unknown setting 'fragment_sizes'"),
        ({"train": {"modle": {}}}, "did you mean 'model'"),
        ({"train": {"model": {"dimm": 4}}}, "did you mean 'dim'"),
        ({"train": {"model": {"preset": "huge"}}}, "tiny, micro, small"),
        ({"train": {"data": {"kind": "csv"}}}, "use one of stdlib, text, huggingface"),
        ({"train": {"model": "tiny"}}, 'has to be a table, .* preset = "tiny"'),
        ({"train": {"seed": 4}}, "the top of the file"),
        ({"seed": "one"}, "seed = 'one': set it to a whole number"),
        ({"run": {"run": "my run", "budget_tokens": 1}}, "run name 'my run': use 1 to 64 letters"),
        ({"run": {"run": "x"}}, "needs budget_tokens or budget_steps"),
        ({"run": {"run": "x", "budget_tokens": 1, "budget_steps": 1}}, "budget_steps = 1 are set"),
        ({"protocol": {"K": 9}}, "set K to at most 3"),
        ({"local": {"learners": 0}}, ">= 1"),
        ({"uplink": "int3"}, "bf16"),
    ],
)
def test_a_mistake_names_its_fix(tables: dict[str, object], fix: str) -> None:
    with pytest.raises(SettingsError, match=fix):
        parse({**SMALL, **tables})


def test_number_of_local_learners_sets_m() -> None:
    assert parse({**SMALL, "local": {"learners": 5}}).syncer.protocol.M == 5


def test_missing_settings_are_chosen_to_fit_the_others() -> None:
    def chosen(**tables: object) -> tuple[int | str, OuterSettings]:
        syncer = parse({**SMALL, **tables}).syncer
        return syncer.protocol.first_H, syncer.merge.outer

    assert chosen() == (6, OuterSettings(2.4, 0.8, 23, 95))
    assert chosen(protocol={"P": 24}) == (16, OuterSettings(2.4, 0.8, 12, 78))
    assert chosen(protocol={"H": 48, "tau": 20})[0] == 21
    rounds = [parse({**SMALL, "protocol": {"M": count}}).syncer.protocol.H for count in (4, 5)]
    assert rounds == [24, 12]
    assert parse({**SMALL, "protocol": {"M": 8, "P": 24}}).syncer.protocol.H == 24
    given = {"lr": 1.0, "ramp_merges": 3}
    assert chosen(outer=given, protocol={"first_H": 24}) == (24, OuterSettings(1.0, 0.8, 3, 63))
    assert chosen(outer={"lr": "auto"}, merge={"rule": "auto"}) == chosen()
    assert chosen(merge={"rule": "mean"}, protocol={"first_H": 24})[1] == OuterSettings(
        0.7, 0.9, 30, 63
    )


def test_second_moment_covers_as_many_tokens_with_more_learners() -> None:
    betas = [parse({**SMALL, "protocol": {"M": count}}).train.optimizer.beta2 for count in (1, 8)]
    assert betas == pytest.approx([0.95, 0.99361], abs=1e-5)


def test_missing_run_file_names_the_examples(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="configs/"):
        read_run_file(tmp_path / "none.toml")


def test_written_toml_reads_back_equal() -> None:
    table = {"a": 1, "b": [1.5, 2.0], "c": 'it\'s "so"', "d": {"e": True, "f": {"g": float("inf")}}}
    assert tomllib.loads(dump(table)) == table
    assert parse(to_plain(parse(SMALL))) == parse(SMALL)


def test_written_toml_keeps_any_character() -> None:
    table = {"path": "caf\u00e9 \U0001f41a \x7f\n.txt"}
    assert tomllib.loads(dump(table)) == table


def test_a_resolved_run_file_has_every_setting() -> None:
    plain = to_plain(parse(SMALL))
    given = {"run": "x", "budget_tokens": 100}
    for table, kind in (("model", ModelSettings), ("data", DataSettings)):
        assert plain["train"][table] == {
            name: getattr(kind(), name) for name in names_for_users(kind)
        }
    assert plain["train"]["batch_size"] == TrainSettings().batch_size
    assert set(plain["local"]) == {*names_for_users(LocalSettings)}
    assert given.items() <= plain["run"].items() and "max_away_s" in plain["run"]


def test_docs_list_all_settings_with_their_defaults() -> None:
    heading, page = "", {}
    for line in (ROOT / "docs/settings.md").read_text(encoding="utf-8").splitlines():
        if line.startswith("#"):
            heading = line.strip("#` []") + "."
        elif line.startswith("| `"):
            _, key, default, _ = line.split("|", maxsplit=3)
            page[heading.replace("At the top.", "") + key.strip(" `")] = default.strip(" `")
    known = dict(_flat(to_plain(parse(SMALL))))
    for table, kind in (("launch", LaunchTable), ("site", SiteTable)):
        for key, value in asdict(kind()).items():
            known[f"{table}.{key}"] = list(value) if isinstance(value, tuple) else value
    assert page.keys() == known.keys()
    told = {key: tomllib.loads(f"x = {value}")["x"] for key, value in page.items() if value}
    assert page.keys() - told.keys() == {"run.run", "run.budget_tokens", "site.name", "site.on"}
    assert told == {key: known[key] for key in told}


def _flat(tables: Mapping[str, Any], before: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in tables.items():
        if value and isinstance(value, Mapping):
            yield from _flat(value, f"{before}{key}.")
        else:
            yield before + key, list(value) if isinstance(value, tuple) else value


def test_setting_in_the_wrong_table_is_pointed_to_the_right_one() -> None:
    with pytest.raises(SettingsError, match=r"service.H belongs in \[protocol\]"):
        parse({"run": {"run": "reef", "budget_steps": 1}, "service": {"H": 48}})
