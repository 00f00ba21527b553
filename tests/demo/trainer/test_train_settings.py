"""Settings refuse what cannot work, name the fix, and load without torch."""

from __future__ import annotations

import re
import subprocess
import sys
from typing import Any

import msgspec
import pytest

import warm
from atoll.core.settings import SettingsError
from atoll.demo.trainer.settings import (
    ModelSettings,
    OptimizerSettings,
    TrainSettings,
    table_in,
    words_of,
)
from atoll.launcher.config.run_file import table_of
from atoll.syncer.settings_tables import from_table


@pytest.mark.parametrize(
    ("table", "fix"),
    [
        ({"model": {"num_layers": 0}}, ">= 1 - at `$.model.num_layers`"),
        ({"model": {"dim": 66, "num_heads": 4}}, "multiple of 8"),
        ({"data": {"max_megabytes": 0}}, "> 0.0 - at `$.data.max_megabytes`"),
        ({"optimizer": {"learning_rate": 0}}, "> 0.0"),
        ({"optimizer": {"warmup_share": 1.0}}, "< 1.0"),
        ({"optimizer": {"weight_decay": -1}}, ">= 0.0"),
        ({"modle": {}}, "did you mean 'model'"),
        ({"model": {"dimm": 4}}, "did you mean 'dim'"),
        ({"model": "tiny"}, "Expected `object`, got `str` - at `$.model`"),
        ({"batch_size": 0}, ">= 1 - at `$.batch_size`"),
    ],
)
def test_a_wrong_value_is_refused_with_the_fix(table: dict[str, Any], fix: str) -> None:
    with pytest.raises(SettingsError, match=re.escape(fix)):
        from_table(TrainSettings, table)


def test_step_has_the_tokens_of_its_windows() -> None:
    assert TrainSettings(batch_size=2).step_tokens == 256


def test_settings_read_back_unchanged_from_a_file() -> None:
    settings = TrainSettings(model=ModelSettings(dim=96), optimizer=OptimizerSettings(0.1))
    assert msgspec.json.decode(msgspec.json.encode(settings), type=TrainSettings) == settings


def test_settings_read_back_unchanged_from_a_command_line() -> None:
    table = {"device": "12", "data": {"max_megabytes": float("inf")}}
    settings = from_table(TrainSettings, {**table, "model": {"dim": 96}})
    assert from_table(TrainSettings, table_in(words_of(table_of(settings)))) == settings


def test_settings_load_without_torch_or_numpy() -> None:
    code = (
        "import sys, atoll.demo.trainer.settings; "
        "sys.exit(' '.join({'torch', 'numpy'} & set(sys.modules)))"
    )
    ended = subprocess.run(
        [sys.executable, "-c", code], env=warm.cold(), capture_output=True, text=True, check=False
    )
    assert ended.stderr.strip() in ("", "0"), f"loaded {ended.stderr}"
