"""`atoll up` and `down` with two real SSH servers, on a bad day."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from cli.served import SRC, command
from engines.user import TRAIN
from leftovers import processes_of
from scenarios.ssh_boxes import ssh_boxes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
SETUP = f"""export PATH={Path(sys.executable).parent}:$PATH PYTHONPATH={SRC} OMP_NUM_THREADS=1
test ! -e ~/mirror-is-down"""
UP = ("up", "--steps", 300, "--setup", SETUP, "--site", "ssh://a", "--site", "ssh://b")
WRITES = "open('metrics.json', 'w').write('{}')"


@pytest.fixture
def boxes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    (tmp_path / "reef").mkdir()
    monkeypatch.chdir(tmp_path / "reef")
    Path("train.py").write_text(WRITES + TRAIN.replace("sleep(0.2)", "sleep(0.01)"))
    with ssh_boxes(tmp_path / "boxes", ["a", "b"]) as folder:
        monkeypatch.setenv("PATH", f"{folder}:{os.environ['PATH']}")
        yield folder
        is_left = [*folder.glob("*/.atoll"), *Path().glob(".atoll*")]
        command("down", "reef", "--discard")
        assert not is_left and not processes_of(folder / "a/.atoll")


def assert_same_model(folder: str, other: str) -> None:
    models = [load_file(f"{name}/model.safetensors") for name in (folder, other)]
    torch.testing.assert_close(*models, rtol=0, atol=0)


def test_model_and_files_come_home_without_the_setup_and_without_the_syncers_disk(
    boxes: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert command(*UP, "--", "python", "train.py") == 0
    for name in "ab":
        (boxes / name / "mirror-is-down").touch()
    assert command("export", "reef", "--out", "from-disk") == 0

    # `down` can't start the syncer, and reads its disk. But it can't write the model there.
    assert command("down", "reef", "--out", "train.py/model") == 1
    assert "reading its disk instead" in capsys.readouterr().err
    assert Path("reef-output/b/metrics.json").read_text() == "{}"

    shutil.rmtree(boxes / "a/.atoll")
    assert command(*UP, "--", "python", "train.py") == 2
    (copy,) = boxes.glob("b/.atoll/reef/b/learners/b/*.model/0.safetensors")
    copy.rename(boxes / "aside")
    assert command("down", "reef") == 1, "without a whole copy, nothing may be deleted"
    (boxes / "aside").rename(copy)

    assert command("down", "reef") == 0
    assert_same_model("reef-model", "from-disk")
    assert "b joined run" in Path("reef-output/b.log").read_text()
