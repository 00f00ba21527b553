"""The first scenario, as part of `make test`. Its outcome also shows that each check can fail."""

from __future__ import annotations

import shutil
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from blobs import Classifier
from safetensors.torch import save_file

from scenarios.checks import Outcome, check_log, check_score, check_sites, weights_in
from scenarios.rig import play
from scenarios.test_scenarios import SCENARIOS

FIRST = SCENARIOS[0]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the rig needs /proc")


@pytest.fixture(scope="module")
def outcome(tmp_path_factory: pytest.TempPathFactory) -> Outcome:
    return play(FIRST, tmp_path_factory.mktemp("scenario"))


def copy_with(folder: Path, weights: dict[str, torch.Tensor], copy: Path) -> Path:
    shutil.copytree(folder, copy)
    save_file(weights, copy / "model.safetensors")
    return copy


def with_a_flipped_bit(folder: Path, copy: Path) -> Path:
    weights = {name: tensor.clone() for name, tensor in weights_in(folder).items()}
    weights["head.bias"].view(torch.int32)[0] ^= 1
    return copy_with(folder, weights, copy)


def test_whole_run_with_atoll_up_passes_all_checks(outcome: Outcome) -> None:
    check_score(outcome, FIRST.task)
    check_sites(outcome)
    check_log(outcome)


def test_untrained_export_is_found(outcome: Outcome, tmp_path: Path) -> None:
    export = copy_with(outcome.export, Classifier().state_dict(), tmp_path / "export")
    with pytest.raises(AssertionError, match="only scores"):
        check_score(replace(outcome, export=export), FIRST.task)


def test_site_with_another_model_is_found(outcome: Outcome, tmp_path: Path) -> None:
    saved = outcome.saved | {"bob": with_a_flipped_bit(outcome.saved["bob"], tmp_path / "bob")}
    with pytest.raises(AssertionError, match="bob has saved another"):
        check_sites(replace(outcome, saved=saved))


def test_version_that_the_log_lacks_or_has_differently_is_found(outcome: Outcome) -> None:
    *others, last = outcome.installs
    with pytest.raises(AssertionError, match="isn't in the log"):
        check_log(replace(outcome, installs=[*outcome.installs, replace(last, version=999)]))
    with pytest.raises(AssertionError, match="differs from the log's"):
        check_log(replace(outcome, installs=[*others, replace(last, bit_sum=last.bit_sum + 1)]))


def test_export_that_is_not_the_logs_model_is_found(outcome: Outcome, tmp_path: Path) -> None:
    export = with_a_flipped_bit(outcome.export, tmp_path / "export")
    with pytest.raises(AssertionError, match="isn't the log's newest model"):
        check_log(replace(outcome, export=export))
