"""A launcher's training processes get the run's seed, but a script's helper processes don't."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

import warm
from atoll.learner.unedited import boot

SCRIPT = """
import multiprocessing, random, subprocess, sys

def draw():
    print(random.random(), flush=True)

if __name__ == "__main__" and sys.argv[1] == "launch":
    subprocess.run([sys.executable, *sys.argv[2:]])
elif __name__ == "__main__":
    draw()
    helper = multiprocessing.get_context("spawn").Process(target=draw)
    helper.start()
    helper.join()
    subprocess.run([sys.executable, "-c", "import random; print(random.random())"])
"""


@pytest.mark.slow
def test_only_the_training_process_draws_the_same_at_two_sites(tmp_path: Path) -> None:
    (script := tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, str(script), "launch", str(script), "train"]
    env = warm.cold(os.environ | {"ATOLL_SEED": "7", "PYTHONPATH": str(Path(boot.__file__).parent)})
    ours, theirs = (subprocess.check_output(command, env=env).split() for _ in range(2))
    assert ours[0] == theirs[0] and len({*ours, *theirs}) == 5


@pytest.mark.slow
@pytest.mark.extended
def test_ranks_that_torch_spawns_get_the_seed(tmp_path: Path) -> None:
    lines = "import random, torch", "def train(_): print(random.random())"
    main = "if __name__ == '__main__': torch.multiprocessing.spawn(train)"
    (script := tmp_path / "script.py").write_text("\n".join([*lines, main]))
    env = warm.cold(os.environ | {"ATOLL_SEED": "7", "PYTHONPATH": str(Path(boot.__file__).parent)})
    drawn = subprocess.check_output([sys.executable, script], env=env)
    assert float(drawn) == random.Random(7).random()
