"""The tutorial works: its own commands, on two machines with SSH servers (`machines.py`).

The test differs from a reader in three ways. The machines come with the trainer and the model,
because they have no internet. The test cuts a machine's power in place of `reboot`. And it saves
the dashboard in place of opening it. With `pytest -s --basetemp FOLDER`, it prints the output that
the page shows, and leaves `dashboard.html` for the page's picture.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from docs.test_pages import ROOT, blocks
from lab import wait_until
from scenarios.machines import Machines, machines

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(2400)]


def of_tutorial(language: str) -> list[str]:
    return [block.text for block in blocks(language) if block.page.name == "tutorial.md"]


def wait_for(lab: Machines, what: str, is_there: Callable[[dict[str, Any]], bool]) -> None:
    def poll() -> bool:
        time.sleep(3)  # each poll starts a process
        with lab.start_atoll("watch dates --once --json", stderr=subprocess.DEVNULL) as process:
            return is_there(json.loads(process.communicate()[0]))

    wait_until(poll, what)


def wait_until_b_is_merged(lab: Machines, earlier: set[str]) -> None:
    """Wait for merged work of a process that isn't in `earlier`, and add that process."""

    def is_merged(run: dict[str, Any]) -> bool:
        assert run["state"] != "finished", "the run is too short for the tutorial"
        site = run["sites"].get("box-b")
        is_new = site and site["process"] not in earlier and site["merged_tokens"] > 0
        if is_new and site["step"] > 30 and run["state"] == "healthy":
            earlier.add(site["process"])
            return True
        return False

    wait_for(lab, "merged work of box-b", is_merged)


def test_tutorial(tmp_path: Path) -> None:
    from huggingface_hub import constants, snapshot_download

    snapshot_download("distilbert/distilgpt2", allow_patterns=["*.json", "*.txt", "*.safetensors"])
    commands = "".join(of_tutorial("sh")).replace("\\\n", " ").replace("me@", "root@").splitlines()
    processes: set[str] = set()
    with machines(tmp_path, "torch", "trl", "peft") as lab:
        shutil.copytree(ROOT / "examples/dates", lab.work / "examples/dates")
        for command in commands:
            match command.split():
                case ["python3" | "pip", *_]:
                    pass  # `test_first_run_of_the_readme_works` runs the same two lines
                case ["ssh", login, "'python3", *_]:
                    lab.rent(name := login.removeprefix("root@"))
                    offline = f"export HF_HUB_OFFLINE=1 HF_HUB_CACHE={constants.HF_HUB_CACHE}"
                    lab.run(name, f"echo {offline} >> env/bin/activate")
                case ["ssh", _, "sudo", "reboot", *_]:
                    lab.vanish("box-b")
                    wait_for(lab, "a degraded run", lambda run: run["state"] == "degraded")
                    lab.atoll("watch dates --once")
                    lab.boot("box-b")
                    lab.set_online("box-b", True)
                case ["ssh", *_]:
                    lab.run("laptop", command.replace("ssh", "ssh -F ~/.ssh/config", 1))
                    wait_until_b_is_merged(lab, processes)
                case ["atoll", "up", *_]:
                    lab.atoll(command.removeprefix("atoll "))
                    wait_until_b_is_merged(lab, processes)
                case ["atoll", "watch", run, *options]:
                    lab.atoll(f"watch {run} {'--save dashboard.html' if options else '--once'}")
                case _:
                    wait_for(lab, "the run's end", lambda run: run["state"] == "finished")
                    assert "100% of the run's training" in lab.atoll(command.removeprefix("atoll "))
        lab.assert_clean("box-a", "box-b")
    assert len(processes) == 3

    (load,) = of_tutorial("python")
    printed = subprocess.check_output([sys.executable, "-c", load], cwd=lab.work, text=True)
    assert re.sub(r"\s+", " ", printed).strip() == of_tutorial("text")[-1].strip()
