"""Whether a training learns by reinforcement, and whether two commands name different data."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from atoll import guess_training
from atoll.learner.unedited.guess.command import data_source


def test_neither_an_import_nor_a_temperature_is_evidence(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gymnasium", ModuleType("gymnasium"))
    distillation = SimpleNamespace(args=SimpleNamespace(temperature=2.0), reward_model=None)
    assert guess_training() == guess_training(distillation) == "supervised"


def test_rewards_and_an_algorithms_file_are_evidence() -> None:
    assert guess_training(SimpleNamespace(reward_funcs=[len])) == "reinforcement"
    assert (
        guess_training(SimpleNamespace(args=SimpleNamespace(num_generations=8))) == "reinforcement"
    )
    sampling = SimpleNamespace(temperature=1.0, max_completion_length=512)
    assert guess_training(SimpleNamespace(args=sampling)) == "reinforcement"
    for file, training in (("ppo_atari.py", "reinforcement"), ("ppo/support.py", "supervised")):
        assert eval(compile("guess_training()", file, "eval")) == training


@pytest.mark.parametrize(
    ("words", "differ"),
    [
        ("--data_dir shards/{site} --lr 1e-3", True),
        ("--train_file={site}.jsonl", True),
        ("sft --dataset_name me/corpus --dataset_config {site}", True),
        ("--instance_data_dir {site}", True),
        ("--data common {site}", True),
        ("--shard {number}", True),
        ("data.train_path={site}", True),
        ("{site}.jsonl", True),
        ("{site}", True),
        ("--config data-{site}.yaml", True),
        ("--data same --output_dir out-{site}", False),
        ("--per_device_train_batch_size {number}", False),
        (
            "--dataloader_num_workers {number} --dataset_num_proc {number} --data_seed {number}",
            False,
        ),
        ("--run_name {site} --model_name_or_path /{site}/model --cache_dir {site}", False),
        ("--eval_data {site} output_dir={site}", False),
        ("out-{site} {number}", False),
        ("--config batch-{site}.yaml", False),
        ("--config missing-{site}.yaml", False),
    ],
)
def test_commands_that_name_different_data(
    words: str, differ: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    sources = set()
    for number, site in enumerate(("ann", "bob")):
        Path(f"data-{site}.yaml").write_text(f"lr: 0.1\ndataset_name: {site}  # here\n")
        Path(f"batch-{site}.yaml").write_text(f"dataset: same\nbatch: {number}\noutput_dir: {site}")
        sources.add(data_source(words.format(site=site, number=number).split()))
    assert (len(sources) == 2) == differ
