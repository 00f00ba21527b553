"""Learners get the run file from the syncer."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest
import torch

from atoll.learner import JoinError, join
from atoll.learner.join import fetch_run_file
from atoll.run.run_file import parse, read_run_file
from atoll.run.run_folder import RunFolder, free_port
from cli.served import atoll, command, served


@pytest.mark.slow
def test_learner_gets_the_run_file_and_another_model_is_refused(
    tmp_path: Path,
) -> None:
    folder = RunFolder(tmp_path / "reef")
    address = f"127.0.0.1:{free_port()}"
    command("init", folder.root, "--address", address, "--learners", 1, "--tokens", 9000)
    with served(folder.root / "reef.toml", folder.root):
        with pytest.raises(
            JoinError, match=r"0.weight is trained in this model, but missing in the run"
        ):
            join(torch.nn.Sequential(torch.nn.Linear(64, 64)), invite=folder.invite, name="wrong")
        text = fetch_run_file(folder.invite)
        assert parse(tomllib.loads(text)) == read_run_file(folder.run_file)
        assert json.loads(folder.invite.read_text())["pass"] not in text
        site = tmp_path / "site"
        site.mkdir()
        folder.invite.rename(site / "run.invite")
        done = atoll("learner", "--invite", site / "run.invite", "--batch-size", 4, "--json")
    assert done.returncode == 0, done.stderr
    assert re.search(r'"step": 1, "tokens": 512,', done.stdout), "four windows of 128 tokens"


@pytest.mark.slow
def test_run_cannot_choose_files_on_a_learners_machine(tmp_path: Path) -> None:
    folder, private, own = tmp_path / "reef", tmp_path / "private.txt", tmp_path / "own.txt"
    private.write_text("nobody is to learn this. " * 2000)
    own.write_text("a sentence of some words. " * 1000)
    address = f"127.0.0.1:{free_port()}"
    command("init", folder, "--address", address, "--learners", 1, "--tokens", 9000)
    run_file = folder / "reef.toml"
    text = f'kind = "text"\npath = "{private}"'
    run_file.write_text(run_file.read_text().replace('kind = "stdlib"', text))
    with served(run_file, folder):
        refused = atoll("learner", "--invite", folder)
        assert refused.returncode == 2 and "add --data with a file or folder" in refused.stderr
        done = atoll("learner", "--invite", folder, "--data", own)
    assert done.returncode == 0, done.stderr
    said = done.stderr
    assert f"training data: {own} (0.03 MB" in said
    assert "the run shares 368 items, but this data set has 191" in said
    assert said.index("training data:") < said.index("joined run")
