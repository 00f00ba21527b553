"""A syncer that is started from a backup, or from the copy that stayed behind after a move."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch
from torch import nn

import atoll
from atoll.common.protocol.invite import Invite
from atoll.common.syncer_client import fetch_status
from atoll.launcher.config.ports import free_port
from atoll.learner.learner import Learner
from syncer.client import operators_invite, serving, settings_of, until


def train(learner: Learner, model: nn.Module) -> None:
    with torch.no_grad():
        for each in model.parameters():
            each.add_(0.001)
    learner.step(tokens=10)


def train_until_merged(learner: Learner, model: nn.Module, invite: Invite, num: int) -> None:
    """Train until `num` more merges are done and installed."""
    goal = fetch_status(invite)["tally"]["merges"] + num
    until(lambda: train(learner, model) or learner.version >= goal, "merges")


@pytest.mark.slow
@pytest.mark.parametrize("num_restarts", [0, 1, 2])
def test_old_copy_says_so_and_leaves_the_learners_model_alone(
    tmp_path: Path, num_restarts: int, caplog: pytest.LogCaptureFixture
) -> None:
    """The copy's epoch is higher than the newer run's, the same, or lower."""
    port = free_port()
    settings, invite, model = settings_of(port=port), operators_invite(port), nn.Linear(16, 8)
    run, copy = tmp_path / "run", tmp_path / "copy"
    with serving(run, settings, new=True):
        learner = atoll.join(model, invite=invite, name="a")
        train_until_merged(learner, model, invite, 2)
        shutil.copytree(run, copy, ignore=shutil.ignore_patterns(".new"))
        train_until_merged(learner, model, invite, 6)
    for _ in range(num_restarts):
        with serving(run, settings):
            train_until_merged(learner, model, invite, 2)

    with serving(copy, settings):
        version = learner.version
        until(lambda: train(learner, model) or "a: a saw versions" in caplog.text, "the log")
        health = fetch_status(invite)["health"]
        assert health["state"] == "stopped" and "restart a" in health["why"]
        assert "missing" not in health["why"]
        assert learner.version >= version

    with serving(run, settings):  # the operator notices the mistake
        train_until_merged(learner, model, invite, 2)
        assert learner.incarnation == 1
        learner.close()

    with serving(copy, settings), atoll.join(model, invite=invite, name="a") as restarted:
        train_until_merged(restarted, model, invite, 2)  # or restores the backup on purpose
        assert fetch_status(invite)["health"]["state"] == "healthy"
