"""A bad week with rented machines (`machines.py`), judged by the model and by the rows it got."""

from __future__ import annotations

import json
import os
import pty
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from teacher import NUM_ROWS, Student, rows_and_answers

from lab import wait_until
from scenarios.machines import ACTIVATE, Machines, machines

pytestmark = pytest.mark.timeout(1500)
SCRIPT = Path(__file__).parent / "user" / "teacher.py"
STEP_S = 0.12


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Machines]:
    with machines(tmp_path, "torch", "transformers", "accelerate") as made:
        shutil.copy(SCRIPT, made.work)
        (tmp_path / "notes").mkdir()
        yield made
    shutil.rmtree(tmp_path)


def up(lab: Machines, names: str, options: str = "", step_s: float = STEP_S) -> str:
    sites = " ".join(f"--site ssh://root@{name}" for name in names.split())
    command = f"python teacher.py --notes {lab.folder}/notes --step_s {step_s}"
    return f"up --setup '{ACTIVATE}' {sites} {options} -- {command}"


def rows_so_far(lab: Machines) -> list[str]:
    return [row for file in lab.folder.glob("notes/rows-*") for row in file.read_text().split()]


def train_until(lab: Machines, share: float) -> None:
    """Then the running processes are slow until `resume`: in a run of two minutes, the seconds
    that a user and a busy test machine need would count as much as a day in a real run.
    """
    wait_until(lambda: len(rows_so_far(lab)) > share * NUM_ROWS, f"{share:.0%} of the rows")
    (lab.folder / "notes/brake").touch()


def resume(lab: Machines) -> None:
    (lab.folder / "notes/brake").unlink()


def loss_of(model: Path | None) -> float:
    student = Student()
    if model:
        student.load_state_dict(load_file(model / "model.safetensors"))
    with torch.no_grad():
        return float(student(*rows_and_answers(2000, seed=3))["loss"])


def assert_is_one_machines_model(lab: Machines, least_read: float = 0.95) -> None:
    subprocess.run([sys.executable, SCRIPT], cwd=lab.folder, check=True, capture_output=True)
    gain, alone = (
        loss_of(None) - loss_of(at) for at in (lab.work / "reef-model", lab.folder / "out")
    )
    rows = rows_so_far(lab)
    print("gain", gain / alone, "rows", len(rows) / NUM_ROWS, "read", len({*rows}) / NUM_ROWS)
    assert gain >= 0.95 * alone
    assert len(rows) <= 1.15 * NUM_ROWS and len({*rows}) >= least_read * NUM_ROWS


def answering_yes(lab: Machines, words: str) -> str:
    ours, theirs = pty.openpty()
    # Not in a `with`, which after a timeout would wait for a process whose terminal nobody reads.
    process = lab.start_atoll(words, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    os.write(ours, b"y\n")
    said = b""
    with suppress(OSError):  # that is how a terminal ends
        while True:
            said += os.read(ours, 1 << 16)
    process.wait()
    os.close(ours)
    text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", said.decode())
    print(text[-3000:])
    assert process.returncode == 0
    return " ".join(text.split())


@pytest.mark.scenario
@pytest.mark.extended
@pytest.mark.xdist_group("twin")  # never beside the twin, which takes the cores for minutes
def test_bare_machines_train_and_go_on_from_a_copy_when_the_syncers_vanishes(lab: Machines) -> None:
    for name in "abc":
        lab.rent(name)
    installed = "ls -I __pycache__ env/bin env/lib/*/site-packages"
    environment = lab.run("b", installed)
    lab.atoll(up(lab, "a b", "--detach"))
    train_until(lab, 0.6)
    lab.vanish("a")

    said = lab.atoll("watch reef --once", 1)
    assert re.search(r"unknown, last at [56]\d%.* since .* If ssh://root@a is gone for good", said)
    assert "can't log in to root@typo" in lab.atoll(up(lab, "b typo", "--rescue"), 2)
    assert "add --rescue" in lab.atoll(up(lab, "b c", "--continue"), 2)
    said = answering_yes(lab, up(lab, "b c"))
    assert said.count("Go on?") == 1 and "the optimizers' states" in said
    assert re.search(r"continues from reef-rescued, at [56]\d%", said)
    assert "is treated as training from scratch" in said and "warns" not in said
    shares = re.findall(r"([abc]) (\d+)% of the training", said.rpartition("finished:")[2])
    assert {name: int(share) for name, share in shares} == pytest.approx(
        {"a": 30, "b": 50, "c": 20}, abs=12
    )

    said = lab.atoll("down reef")
    (best,) = re.findall(r"the best checkpoint is (\S+)", said)
    assert (lab.work / best / "model.safetensors").exists() and "alone would have taken" in said
    assert_is_one_machines_model(lab)
    lab.assert_clean("laptop", "b", "c")
    assert lab.run("b", installed) == environment

    # The machine comes back too late. Its syncer's model is no longer the run's.
    assert re.search(r"shut down [^ ]+, [^ ]+, ssh://root@a", said)
    lab.boot("a")
    lab.set_online("a", True)
    places = "--site ssh://root@a --site ssh://root@b"
    assert "its model is in reef-model" in lab.atoll(f"down reef {places}", 2)
    lab.atoll("down reef --site ssh://root@a --discard")
    lab.assert_clean("a")


@pytest.mark.heavy
def test_syncer_moves_with_a_store_and_its_old_machine_cannot_take_it_back(lab: Machines) -> None:
    def status() -> dict:
        return json.loads(lab.atoll("watch reef --once --json"))

    for name in "ab":
        lab.rent(name)
    at = f"--at {lab.folder}/store --no-standbys"
    lab.atoll(up(lab, "a b", f"{at} --detach"))
    train_until(lab, 0.6)
    process = status()["sites"]["b"]["process"]
    lab.vanish("a")
    resume(lab)
    assert "syncer moves from ssh://root@a to ssh://root@b" in lab.atoll(
        up(lab, "b", f"{at} --detach")
    )
    train_until(lab, 0.75)
    before = status()
    assert before["sites"]["b"]["process"] == process, "the survivor was restarted"

    # The old machine boots, and starts its syncer as cron would.
    lab.boot("a")
    lab.set_online("a", True)
    said = lab.run("a", "env -u PYTHONPATH bash .atoll/reef/syncer/start.sh 2>&1 || true")
    assert (
        "has moved the run's syncer" in said and status()["syncer_epoch"] == before["syncer_epoch"]
    )
    resume(lab)
    assert "a is removed from ssh://root@a" in lab.atoll(up(lab, "b", at))
    assert [*lab.work.glob("reef-output/a/out/checkpoint-*")]
    lab.atoll("down reef")
    assert_is_one_machines_model(lab, least_read=0.8)  # without a syncer, b has repeated rows
    lab.assert_clean("laptop", "a", "b")


@pytest.mark.heavy
def test_machines_that_cannot_reach_each_other_train_through_the_laptop(lab: Machines) -> None:
    for name in "ab":
        lab.rent(name)
    lab.keep_apart("a", "b")
    said = lab.atoll(up(lab, "a b", "--detach", STEP_S / 2))
    assert (
        "b can't reach the syncer, so it connects through this machine, which has to stay" in said
    )
    wait_until(lambda: (lab.folder / "a/.atoll/reef/syncer/ended").read_text(), "the end")

    said = lab.atoll("watch reef")  # the next morning
    assert "finished" in said and int(re.findall(r"b (\d+)% of the training", said)[0]) > 30
    lab.atoll("down reef")
    assert_is_one_machines_model(lab)
    lab.assert_clean("laptop", "a", "b")


@pytest.mark.heavy
def test_all_problems_are_in_one_table_and_the_syncer_goes_where_all_reach_it(
    lab: Machines,
) -> None:
    lab.rent("a", has_index=False)
    for name in "bc":
        lab.rent(name)
    said = lab.atoll(up(lab, "a b typo").replace(f"--setup '{ACTIVATE}'", ""), 2)
    assert "there are 3 problems" in said and "can't log in to root@typo" in said
    assert "b (ssh://root@b) there is no command python here" in said
    said = lab.atoll(up(lab, "b").replace(f"--setup '{ACTIVATE}'", "").replace("python", "sh"), 2)
    assert "Python" in said or f"--setup '{ACTIVATE}'" in said
    assert "If this machine has no package index" in lab.atoll(up(lab, "b a"), 2)
    (packages,) = lab.folder.glob("b/.atoll/reef/b.packages/needs-*/")
    inode = packages.stat().st_ino
    lab.assert_clean("laptop", "a")

    lab.rent("d")
    lab.keep_apart("b", "d")
    said = lab.atoll(up(lab, "b c d", "--detach"))
    assert "syncer is starting on ssh://root@c" in said and "through this machine" not in said
    assert "goes to ssh://root@c, because ssh://root@d can't reach ssh://root@b" in said
    assert (lab.folder / "b/.atoll/reef/b/atoll-packages" / packages.name).stat().st_ino == inode
    lab.atoll("down reef")
