"""Which edits count as a changed experiment."""

from __future__ import annotations

from pathlib import Path

import pytest

from atoll.launcher.config.launch_record import Experiment
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in
from atoll.launcher.experiment import experiment_of

COMMAND = "python train.py --config ../shared/sft.yaml"
COUNTS = ["train.py", "conf/lr.yaml", "../shared/sft.yaml", "net/model.py", "net/deep/block.py"]
OTHERS = ["reef.toml", "notes.md", "out/config.json", "out/more/a.json", "env/a.py", ".cache/a.py"]
BESIDE = ["out/model.safetensors", "env/pyvenv.cfg", "net/table.pt", "net/deep/__init__.py"]


def experiment(command: str = COMMAND, names: str = "a", setup: str = "", **env: str) -> Experiment:
    sites = [{"name": name, "on": "here"} for name in names]
    launch = {"command": command, "env": env, "setup": setup}
    file = sites_in({"launch": launch, "site": sites}, "reef")
    return experiment_of(file, Path("reef.toml"), RunFolder(Path(".atoll")))


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    for name in (*COUNTS, *OTHERS, *BESIDE):
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()


def test_code_and_configs_count_but_results_do_not() -> None:
    before = experiment()
    for name in (*COUNTS, *OTHERS, "metrics.json"):
        Path(name).write_text("edited")
    assert sorted(experiment().changes_since(before)) == sorted(f"{n} was edited" for n in COUNTS)


def test_command_and_variables_count_but_more_sites_do_not() -> None:
    before = experiment(names="ab")
    assert not experiment(names="bc").changes_since(before)
    assert len(experiment(f"{COMMAND} --second", names="ab").changes_since(before)) == 1
    assert experiment(f"{COMMAND} --second", names="c").changes_since(before)
    assert experiment(LR="0.1").changes_since(before)
    assert experiment(setup="export LR=0.1").changes_since(before)


def test_deleted_config_counts() -> None:
    before = experiment()
    for name in ("conf/lr.yaml", "out/config.json"):
        Path(name).unlink()
    assert experiment().changes_since(before) == ["conf/lr.yaml was deleted"]
