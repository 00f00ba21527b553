"""Builds the files that start a *part* (the syncer or a site) on its nodes.

Every engine (SSH, Slurm, Kubernetes and so on) starts a part in the same way. It puts these files
into a private folder on each node, and runs `bash start.sh`:

    start.sh      runs the user's setup command, and then `atoll part`, the node's supervisor
    part.json     the `Part`, with its invite and keys
    secrets.sh    the secret environment variables, which the setup may need
    work.tgz      the user's working folder

Over SSH and on Slurm, the folder also gets a copy of Atoll (`bring.py`). With other engines, the
image or the setup command has to provide Atoll.

Secrets only travel in these files, so they appear in no command line and no scheduler's records.
The script leaves its exit code in the file `ended`: 0 if the work is over, 2 for a mistake that the
user has to fix, 75 if it was told to stop, and 1 if it may work later. While it runs, `state.json`
says how the part is doing (`state.py`).
"""

from __future__ import annotations

import re
import shlex
from pathlib import PurePosixPath
from typing import NamedTuple

import msgspec

from atoll import __version__
from atoll.common.protocol.site import UNDER_UP
from atoll.deleting import PACKAGES
from atoll.launcher import scripts
from atoll.launcher.node.part import PART, SCRIPT, AtollCopy, Part

SECRETS = "secrets.sh"
WORK = "work.tgz"
MAX_DEATHS = 10
"""How often in a row a supervisor may die, as when memory or the disk is full."""
RESTART_PAUSE_S = 3
"""After a supervisor's n-th death, `start.sh` waits this many seconds times n * n before it starts
another. That makes a quarter of an hour in all.
"""
_PYTHON = re.compile(r"(.*/)?python[0-9.]*")
"""Matches a word such as `python` or `.venv/bin/python3.12`."""
_RUNNERS = ("uv", "poetry", "pdm", "pipenv", "pixi", "hatch", "conda", "mamba", "micromamba")
"""Tools whose `run` subcommand chooses a Python environment."""


def files_to_start(part: Part, work: bytes | None) -> dict[str, bytes]:
    """The part's files, by name. `work` is the packed working folder, if there is one."""
    lines = (f"export {name}={shlex.quote(value)}\n" for name, value in part.secrets.items())
    files = {
        SCRIPT: script_of(part).encode(),
        PART: msgspec.json.encode(part),
        SECRETS: "".join(lines).encode(),
    }
    if work is not None:
        files[WORK] = work
    return files


def script_of(part: Part) -> str:
    """The text of a part's `start.sh`. `launcher/scripts/start.sh` explains the variables."""
    settings = part.table  # the part's table in the run file
    has_command = bool(settings.command) and not part.is_syncer
    # The run's version is only demanded of a plain `atoll` on the PATH, not of a custom command.
    required_version = __version__ if part.atoll == ("atoll",) else ""
    copy = _copy_variables(uploaded=part.brought)
    return scripts.program(
        "start.sh",
        [f'# This is "{part.name}" of the run "{part.run}".'],
        atoll_name=part.name,
        atoll_num_nodes=settings.nodes,
        atoll_environment=[f"{name}={value}" for name, value in _environment_of(part).items()],
        atoll_setup=settings.setup.strip(),
        atoll_program=shlex.split(settings.command)[0] if has_command else "",
        atoll_command=list(part.atoll),
        atoll_version=required_version,
        atoll_copy=copy.folder,
        atoll_python=copy.python,
        atoll_trainer=copy.trainer_program,
        atoll_bring_options=copy.bring_options,
        atoll_max_deaths=MAX_DEATHS,
        atoll_pause_s=RESTART_PAUSE_S,
    )


class _CopyVariables(NamedTuple):
    """What `start.sh` needs in order to run an uploaded copy of Atoll in the trainer's Python."""

    folder: str
    python: list[str]
    """The command that runs the trainer's Python; empty if `start.sh` has to find it."""
    trainer_program: str
    """A program such as torchrun, whose `#!` line may name that Python."""
    bring_options: list[str]
    """The arguments of `bring.py`, which installs Atoll's missing dependencies: "trainer" (or
    "alone" if nothing trains on the machine), followed by the requirements.
    """


def _copy_variables(uploaded: AtollCopy | None) -> _CopyVariables:
    """The variables for this copy of Atoll. They are all empty if no copy is uploaded."""
    if uploaded is None:
        return _CopyVariables(folder="", python=[], trainer_program="", bring_options=[])
    trainer = list(uploaded.trainer)  # empty if nothing trains on this machine
    # It comes from `python_command_of`: either words like `uv run python`, or a program's name.
    is_python_known = bool(trainer and _PYTHON.fullmatch(trainer[-1]))
    return _CopyVariables(
        folder=f"{PACKAGES}/{uploaded.digest}",
        python=trainer if is_python_known else [],
        trainer_program=trainer[0] if trainer else "",
        bring_options=["trainer" if trainer else "alone", *uploaded.requirements],
    )


def _environment_of(part: Part) -> dict[str, str]:
    """The environment variables that are the same on all of a part's nodes, except its secrets."""
    settings = part.table
    # UNDER_UP tells Atoll in the command's processes that `atoll up` has started them.
    env = {"PYTHONUNBUFFERED": "1", UNDER_UP: "1", **settings.env}
    if settings.nodes > 1:  # torchrun reads the names with PET_, other launchers those without
        env["NNODES"] = env["PET_NNODES"] = str(settings.nodes)
        env["MASTER_PORT"] = env["PET_MASTER_PORT"] = str(part.master_port)
    elif not part.is_syncer:
        # Let torchrun pick a free port. Sites on one machine would otherwise collide on the port in
        # their command, or on accelerate's default.
        env |= {"PET_STANDALONE": "1", "PET_LOCAL_ADDR": "127.0.0.1"}
    if settings.num_gpus and not part.is_syncer:
        env["PET_NPROC_PER_NODE"] = str(settings.num_gpus)
    return env


def python_command_of(command: str) -> tuple[str, ...]:
    """The words that start a training command's Python, or else the command's program.

    "uv run train.py" gives `uv run python`. "torchrun train.py" gives `torchrun`, and `start.sh`
    then reads the Python from that program's `#!` line.
    """
    words = shlex.split(command)
    uses_runner = words[1:2] == ["run"] and PurePosixPath(words[0]).name in _RUNNERS
    if not uses_runner:
        return tuple(words[:1])
    for index, word in enumerate(words):
        if _PYTHON.fullmatch(word):  # keep the runner's options, as in `conda run -n env python`
            return tuple(words[: index + 1])
    return (*words[:2], "python")
