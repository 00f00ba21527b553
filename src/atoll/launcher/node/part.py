"""Defines a *part* of a run, which is the syncer or one site, and the files that start it.

The syncer coordinates the run, and sites train. `Part` says what to start, and `PartState` how it
is doing. A part's *place* says where it runs, such as `ssh://me@box`, and an *engine* is the code
for one kind of place (SSH, Slurm, Kubernetes and so on). Every engine starts a part in the same
way. It puts these files into a private folder on each node, and runs `bash start.sh`:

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

import dataclasses
import hashlib
import re
import shlex
import zlib
from collections.abc import Collection
from pathlib import PurePosixPath
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from atoll import __version__
from atoll.common.protocol.site import KEEPS_OFF_HUB, MISTAKE, UNDER_UP
from atoll.deleting import PACKAGES
from atoll.launcher import scripts
from atoll.launcher.config.sites import SYNCER, SiteTable
from atoll.launcher.node.restarts import HEALTHY_S
from atoll.launcher.node.state import NodeState, node_state_in

SCRIPT = "start.sh"
PART = "part.json"
SECRETS = "secrets.sh"
WORK = "work.tgz"
COPY_NOTES = "copy-notes"
"""The file in which `deleting.sh` reports conflicts between uploaded files and the site's own."""
CAN_MOVE = "ATOLL_CAN_MOVE"
"""The environment variable that an engine sets to "1" if it restarts a part after exit code 1,
perhaps on another machine.
"""
STOP_S = 900
"""How long a part gets to exit after SIGTERM. Usually it needs far less: just enough to finish the
current step and upload its remaining work.
"""
MAX_DEATHS = 10
"""How often in a row a supervisor may die, as when memory or the disk is full."""
REPLACE_S = 3
"""After a supervisor's n-th death, `start.sh` waits this many seconds times n * n before it starts
another. That makes a quarter of an hour in all.
"""


class SshTunnel(msgspec.Struct, frozen=True):
    """How a site logs in to the syncer's machine, with a key that can only reach the syncer."""

    user: str
    routes: tuple[tuple[str, int], ...]
    """Hosts and ports at which that machine's SSH server may be found."""
    host_keys: str
    """The server's public keys, one on each line."""
    key: str = ""
    """The private key with which the site logs in."""


class AtollCopy(msgspec.Struct, frozen=True):
    """Describes the copy of Atoll that is uploaded with a part (`bring.py`)."""

    digest: str
    """The digest of the package's files, which is also the name of the copy's folder."""
    requirements: tuple[str, ...]
    """Atoll's dependencies, such as `rich>=13.8`."""
    trainer: tuple[str, ...]
    """How to find the trainer's Python (`python_command_of`). Empty if there is no trainer."""


class Part(msgspec.Struct, frozen=True):
    """Everything that a part's machine has to know. Never print it: it contains secrets."""

    run: str
    """The run's name."""
    table: SiteTable
    """The part's settings: its place, command, setup, GPUs and so on."""
    max_alone_s: float = 0.0
    """How long the part waits before it exits, when it is alone: for example, a site whose syncer
    doesn't answer (`watchdog.py`). 0 means no limit.
    """
    has_store: bool = False
    """Whether the run is in a bucket or a shared folder."""
    port: int = 0
    """The syncer's port, unless the run has a store."""
    run_id: str = ""
    """The run's unique ID, which tells it from earlier runs with the same name."""
    secrets: dict[str, str] = {}
    """Environment variables that must not appear in any command line."""
    invite: str = ""
    """The text of a site's invite: the syncer's address, and the site's credentials."""
    tunnel: SshTunnel | None = None
    """How a site reaches the syncer over SSH; None if it opens no tunnel to the syncer."""
    is_relayed: bool = False
    """Whether the invite's address leads through the user's machine (`launcher/relay.py`)."""
    atoll: tuple[str, ...] = ("atoll",)
    """The command that runs Atoll."""
    brought: AtollCopy | None = None
    """The copy of Atoll that is uploaded with the part; None if the machine has its own Atoll."""
    healthy_s: float = HEALTHY_S
    """How long the command has to work for its earlier failures to be forgotten (`restarts.py`).
    With 0, as in `atoll chaos`, the command may die any number of times.
    """
    experiment: str = ""
    """The digest of the code and the configs, so that the site is restarted if they change."""
    continues: bool = False
    """Whether to start the command even if the run has ended, because a new config may extend it.
    """

    # The rest is only for the syncer.
    settings: str = ""
    """All settings of the run, as TOML."""
    files: dict[str, str] = {}
    """The contents of the invite and the keys, by their paths in the syncer's run folder."""
    public_key: str = ""
    """The public key with which sites may open tunnels to the syncer's machine."""
    places: tuple[str, ...] = ()
    """The places of all sites, so that `atoll down` finds them from any machine."""
    keeps_serving: bool = False
    """Whether the syncer stays up after the run's end, so that `atoll down` can fetch the model."""

    def __repr__(self) -> str:
        return f"Part({self.name})"  # without the secrets

    @property
    def name(self) -> str:
        """The site's name, or "syncer"."""
        return self.table.name

    @property
    def is_syncer(self) -> bool:
        """Whether this is the syncer."""
        return self.name == SYNCER

    @property
    def stamp(self) -> str:
        """The run's ID and a hash of the part's configuration, as "ID-HASH".

        An engine stores the stamp when it starts the part. If a later `atoll up` computes a
        different stamp, it restarts the part.
        """
        # Leave out what can change without needing a restart: the list of all sites' places, the
        # option --continue, and which site is the one that may push to the Hugging Face Hub.
        env = {name: value for name, value in self.table.env.items() if name != KEEPS_OFF_HUB}
        table = dataclasses.replace(self.table, env=env)
        hashed = replace(self, table=table, places=(), continues=False)
        text = msgspec.json.encode(hashed, order="sorted")
        return f"{self.run_id}-{hashlib.sha256(text).hexdigest()[:10]}"

    @property
    def placement(self) -> str:
        """A hash of the part's place. It can be kept in a bucket without revealing a host name."""
        return hashlib.sha256(f"{self.run_id} {self.table.on}".encode()).hexdigest()

    @property
    def master_port(self) -> int:
        """The port for torch.distributed, from 10,002 to 19,999.

        It is derived from the names, so a site's nodes agree on it without talking, and two sites
        on one machine almost always get different ports.
        """
        first_port, num_ports = 10_002, 9998
        return first_port + zlib.crc32(f"{self.run} {self.name}".encode()) % num_ports

    def to_files(self, work: bytes | None) -> dict[str, bytes]:
        """The part's files, by name. `work` is the packed working folder, if there is one."""
        lines = (f"export {name}={shlex.quote(value)}\n" for name, value in self.secrets.items())
        files = {
            SCRIPT: script_of(self).encode(),
            PART: msgspec.json.encode(self),
            SECRETS: "".join(lines).encode(),
        }
        if work is not None:
            files[WORK] = work
        return files


def syncers_folder(run_id: str) -> PurePosixPath:
    """The run folder of a syncer on another machine, relative to the folder of its part."""
    return PurePosixPath(f"run-{run_id}")


def syncers_store(run: str, run_id: str) -> PurePosixPath:
    """The folder with that syncer's log and model versions, relative to the folder of its part."""
    return syncers_folder(run_id) / "state" / run


def part_in(raw: bytes | str) -> Part:
    """Read `part.json`. Raises msgspec.DecodeError."""
    return msgspec.json.decode(raw, type=Part)


PartPhase = Literal["waiting", "running", "over", "failed", "stopped"]


class PartState(NamedTuple):
    """What an engine knows about a part.

    phase      meaning
    waiting    it is in a queue, or waits for machines
    running    its `start.sh` is running
    over       it has exited with 0
    failed     it has exited with 2, or can't start: the user has to fix something
    stopped    it was never started, was told to stop, or was killed. It can be started again
    """

    phase: PartPhase
    stamp: str = ""
    """The `Part.stamp` with which the part was started; empty if unknown."""
    why: str = ""
    """The engine's explanation of the phase, such as "in Slurm's queue (Priority)"."""
    node: NodeState = NodeState()
    """What the part's supervisor has last written to `state.json`."""

    @property
    def is_active(self) -> bool:
        """Whether the part is running, or will start without another `atoll up`."""
        return self.phase in ("waiting", "running")

    @property
    def is_cut_off(self) -> bool:
        """Whether the command has trained, and then crashed or was stopped before it finished."""
        if self.phase == "over":
            # The part also exits with 0 if its command crashed, and the run ended before the
            # restarted command had joined. `node.why` then still says how the command had failed.
            was_restarting = bool(self.node.why) and self.node.stage != "running"
            return self.node.has_stepped and was_restarting
        return self.node.has_stepped and self.phase in ("failed", "stopped")

    def is_of_other_run(self, run_ids: Collection[str]) -> bool:
        """Whether the part belongs to another run, which only has the same name.

        `run_ids` are all IDs that our run has had. A part with an unknown stamp counts as ours.
        """
        run_id, _, _ = self.stamp.partition("-")
        return bool(run_id) and run_id not in run_ids

    @staticmethod
    def of_folder(stamp: str, end: str, node: str) -> PartState:
        """Build the state from the files in a part's folder.

        `end` is "running", the exit code of `start.sh`, or empty. `node` is the text of
        `state.json`.
        """
        phases: dict[str, PartPhase] = {"running": "running", "0": "over", str(MISTAKE): "failed"}
        return PartState(phases.get(end, "stopped"), stamp, node=node_state_in(node))


def script_of(part: Part) -> str:
    """The text of a part's `start.sh`. `launcher/scripts/start.sh` explains the variables."""
    table = part.table
    has_command = bool(table.command) and not part.is_syncer
    # The run's version is only demanded of a plain `atoll` on the PATH, not of a custom command.
    required_version = __version__ if part.atoll == ("atoll",) else ""
    copy = _copy_variables(part.brought)
    return scripts.program(
        "start.sh",
        [f'# This is "{part.name}" of the run "{part.run}".'],
        atoll_name=part.name,
        atoll_num_nodes=table.nodes,
        atoll_environment=[f"{name}={value}" for name, value in _environment_of(part).items()],
        atoll_setup=table.setup.strip(),
        atoll_program=shlex.split(table.command)[0] if has_command else "",
        atoll_command=list(part.atoll),
        atoll_version=required_version,
        atoll_copy=copy.folder,
        atoll_python=copy.python,
        atoll_trainer=copy.trainer_program,
        atoll_bring_options=copy.bring_options,
        atoll_max_deaths=MAX_DEATHS,
        atoll_pause_s=REPLACE_S,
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


def _copy_variables(copy: AtollCopy | None) -> _CopyVariables:
    """The variables for this copy of Atoll. They are all empty if no copy is uploaded."""
    if copy is None:
        return _CopyVariables(folder="", python=[], trainer_program="", bring_options=[])
    trainer = list(copy.trainer)  # empty if nothing trains on this machine
    # It is either a command that ends in a Python, like `uv run python`, or a program's name.
    is_python_known = bool(trainer and _PYTHON.fullmatch(trainer[-1]))
    return _CopyVariables(
        folder=f"{PACKAGES}/{copy.digest}",
        python=trainer if is_python_known else [],
        trainer_program=trainer[0] if trainer else "",
        bring_options=["trainer" if trainer else "alone", *copy.requirements],
    )


def _environment_of(part: Part) -> dict[str, str]:
    """The environment variables that are the same on all of a part's nodes, except its secrets."""
    table = part.table
    port = str(part.master_port)
    # UNDER_UP tells Atoll in the command's processes that `atoll up` has started them.
    env = {"PYTHONUNBUFFERED": "1", UNDER_UP: "1", **table.env}
    if table.nodes > 1:  # torchrun reads the names with PET_, other launchers those without
        env["NNODES"] = env["PET_NNODES"] = str(table.nodes)
        env["MASTER_PORT"] = env["PET_MASTER_PORT"] = port
    elif not part.is_syncer:  # the default port may be taken by another site on this machine
        env["PET_MASTER_PORT"] = port
    if table.num_gpus and not part.is_syncer:
        env["PET_NPROC_PER_NODE"] = str(table.num_gpus)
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


_PYTHON = re.compile(r"(.*/)?python[0-9.]*")
"""Matches a word such as `python` or `.venv/bin/python3.12`."""
_RUNNERS = ("uv", "poetry", "pdm", "pipenv", "pixi", "hatch", "conda", "mamba", "micromamba")
"""Tools whose `run` subcommand chooses a Python environment."""
