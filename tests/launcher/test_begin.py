"""`atoll.begin`: a run from Python, in a shared folder."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.core.settings import SettingsError
from atoll.core.workload.verdict import ALL_TRAINED
from cli.served import atoll as atoll_command
from syncer.client import until


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_run_can_be_started_from_python(tmp_path: Path, is_shared: bool) -> None:
    at = str(tmp_path / "shared") if is_shared else ""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OMP_NUM_THREADS", "1")
        place = atoll.begin(tmp_path / "reef", at=at, learners=1, steps=40)
    model = nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters())
    with atoll.join(model, optimizer, invite=place, name="site-a") as learner:

        def trains() -> bool:
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            return not learner.step(tokens=4)

        until(trains, "the end of the run", 120.0)
        assert ALL_TRAINED in learner.why_over


@pytest.mark.slow
def test_two_runs_in_a_place_need_different_names(tmp_path: Path) -> None:
    for home, code in (("ann", 0), ("bob", 2)):
        (tmp_path / home).mkdir()
        made = atoll_command("init", tmp_path / home / "reef", "--at", tmp_path / "place")
        assert made.returncode == code, made.stderr
    assert "reef belongs to another run: use another name" in made.stderr
    assert not (tmp_path / "bob/reef").exists()


def test_begin_raises_the_error_of_the_command(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="0 sites"):
        atoll.begin(tmp_path / "reef", learners=0)
