"""Run files: those of the project are valid, and errors name their fix."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.core.settings import SettingsError
from atoll.launcher.config.run_file import (
    parse,
    read_run_file,
    write_resolved,
)
from atoll.tensors.settings import OuterSettings

SMALL = {"run": {"run": "x", "budget_tokens": 100}}


@pytest.mark.parametrize(
    ("tables", "fix"),
    [
        ({"protcol": {}}, "did you mean 'protocol'"),
        ({"protocol": {"guest_shar": 1}}, "did you mean 'guest_share'"),
        ({"protocol": {"gamma": 0.5}}, "unknown setting 'gamma'"),
        ({"protocol": 3}, "protocol = 3: this has to be a table"),
        ({"train": {}}, "only `atoll demo` and `atoll chaos` read .train."),
        ({"outer": {"ramp_merges": 3}}, "unknown setting"),
        ({"recipe": ["paper"]}, "use default or paper"),
        ({"run": {"fragment_sizes": [1]}}, "unknown setting 'fragment_sizes'"),
        ({"seed": "one"}, "seed = 'one': set it to a whole number"),
        ({"run": {"run": "my run", "budget_tokens": 1}}, "run name 'my run': use 1 to 64 letters"),
        ({"run": {"run": "x", "budget_tokens": 1, "budget_steps": 1}}, "budget_steps = 1 are set"),
        ({"run": {"run": ""}}, "run name '': use 1 to 64 letters"),
        ({"run": {"run": "x", "data": "mine"}}, "use one of auto, same, own, iid, non-iid"),
        ({"run": {"run": "x", "start": "old"}}, "use one of auto, new, pretrained"),
        ({"protocol": {"K": 9}}, "set K to at most 3"),
        ({"uplink": "int3"}, "bf16"),
    ],
)
def test_a_mistake_names_its_fix(tables: dict[str, object], fix: str) -> None:
    with pytest.raises(SettingsError, match=fix):
        parse({**SMALL, **tables})


def test_missing_settings_are_chosen_to_fit_the_others() -> None:
    def chosen(**tables: object) -> tuple[int | str, OuterSettings]:
        syncer = parse({**SMALL, **tables})
        return syncer.protocol.first_H, syncer.merge.outer

    assert chosen() == (6, OuterSettings(1.0, 0.5))
    assert chosen(protocol={"P": 24}) == (16, OuterSettings(1.0, 0.5))
    rounds = [parse({**SMALL, "protocol": {"M": count}}).protocol.H for count in (4, 5)]
    assert rounds == [24, 12]
    assert parse({**SMALL, "protocol": {"M": 8, "P": 24}}).protocol.H == 24
    given = {"lr": 0.9}
    assert chosen(outer=given, protocol={"first_H": 24}) == (24, OuterSettings(0.9, 0.5))
    assert chosen(outer={"lr": "auto"}, merge={"rule": "auto"}) == chosen()
    assert chosen(merge={"rule": "rda"}, protocol={"first_H": 24})[1] == OuterSettings(0.7, 0.9, 30)


def test_missing_run_file_names_the_fix(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="check the name"):
        read_run_file(tmp_path / "none.toml")


def test_written_toml_reads_back_equal(tmp_path: Path) -> None:
    settings = parse({**SMALL, "service": {"ray": "caf\u00e9 \U0001f41a \x7f\n"}})
    write_resolved(tmp_path / "run.toml", settings)
    assert read_run_file(tmp_path / "run.toml") == settings


def test_setting_in_the_wrong_table_is_pointed_to_the_right_one() -> None:
    with pytest.raises(SettingsError, match=r"service.H belongs in \[protocol\]"):
        parse({"run": {"run": "reef", "budget_steps": 1}, "service": {"H": 48}})
