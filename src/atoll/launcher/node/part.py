"""A part of a run is the syncer or one site. Every engine starts it the same way.

The engine puts these files into a private folder on each node, and runs `bash start.sh`:

    start.sh      runs the setup, and then `atoll part`, which is the node's supervisor
    part.json     the `Part`, with its invite and keys
    secrets.sh    the secret environment variables, which the setup may need
    work.tgz      the working folder

Over SSH and on Slurm, the folder also gets Atoll itself (`bring.py`). Elsewhere the image has it.

Secrets only travel in these files, so they appear in no command line and in no job description.
The script exits with the codes of `atoll run`, and leaves the last one in the file `ended`.
While it runs, `state.json` says how it is doing (`state.py`).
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

SCRIPT, PART, SECRETS, WORK = "start.sh", "part.json", "secrets.sh", "work.tgz"
COPY_NOTES = "copy-notes"
"""Says which files of the working folder the site had written itself (`deleting.sh`)."""
CAN_MOVE = "ATOLL_CAN_MOVE"
"""An engine sets this to 1 if it restarts a part that has exited with 1, perhaps elsewhere."""
STOP_S = 900
"""How long a part gets after SIGTERM. Its supervisor ends the command long before, unless that
has very slow steps: it allows for the step under way, and for sending the remaining work."""
MAX_DEATHS, REPLACE_S = 10, 3
"""How often in a row a supervisor may die, as when memory or the disk is full. The pause is
`REPLACE_S` times the square of the count, which makes a quarter of an hour in all."""


class SshTunnel(msgspec.Struct, frozen=True):
    """How a site logs in to the syncer's machine, with a key that can only reach the syncer."""

    user: str
    routes: tuple[tuple[str, int], ...]
    """Hosts and ports at which that machine's SSH server may be found."""
    host_keys: str
    key: str = ""


class AtollCopy(msgspec.Struct, frozen=True):
    """The Atoll that a part brings along."""

    digest: str
    requirements: tuple[str, ...]
    trainer: tuple[str, ...]
    """See `python_command_of`. Empty on a machine that only has the syncer."""


class Part(msgspec.Struct, frozen=True):
    """Everything that a part's machine has to know. Never print it: it contains secrets."""

    run: str
    table: SiteTable
    max_alone_s: float = 0.0
    has_store: bool = False
    """Whether the run is in a bucket or a shared folder."""
    port: int = 0
    """The syncer's port, unless the run has a store."""
    run_id: str = ""
    secrets: dict[str, str] = {}
    invite: str = ""
    tunnel: SshTunnel | None = None
    is_relayed: bool = False
    """Whether the invite's address leads through the user's machine (`launcher/relay.py`)."""
    atoll: tuple[str, ...] = ("atoll",)
    """The command that runs Atoll."""
    brought: AtollCopy | None = None
    healthy_s: float = HEALTHY_S
    """See `restarts.py`. With 0, as in `atoll chaos`, the command may die any number of times."""
    experiment: str = ""
    """The digest of the code and the configs, so that the site is restarted if they change."""
    continues: bool = False
    """Start the command even if the run has ended: its new config may make the run longer."""

    # The rest is only for the syncer.
    settings: str = ""
    """All settings of the run, as TOML."""
    files: dict[str, str] = {}
    """The invite and the keys, by their path in its run folder."""
    public_key: str = ""
    """The key of the sites' tunnels."""
    places: tuple[str, ...] = ()
    """Where the sites are, so that `atoll down` finds them from any machine."""
    keeps_serving: bool = False
    """Stay after the run has ended, for `atoll down` to fetch the model."""

    def __repr__(self) -> str:
        return f"Part({self.name})"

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
        """The run's ID and a hash. If the hash changes, the part has to be restarted."""
        # Losing the site that pushes to the Hub is no reason to restart the next one.
        env = {name: value for name, value in self.table.env.items() if name != KEEPS_OFF_HUB}
        table = dataclasses.replace(self.table, env=env)
        lasting = replace(self, table=table, places=(), continues=False)
        text = msgspec.json.encode(lasting, order="sorted")
        return f"{self.run_id}-{hashlib.sha256(text).hexdigest()[:10]}"

    @property
    def placement(self) -> str:
        """Stands for its place, in a store that the sites can read."""
        return hashlib.sha256(f"{self.run_id} {self.table.on}".encode()).hexdigest()

    @property
    def master_port(self) -> int:
        """Where its nodes meet. Two sites on one machine need different ports."""
        return 10_002 + zlib.crc32(f"{self.run} {self.name}".encode()) % 9998

    def to_files(self, work: bytes | None) -> dict[str, bytes]:
        """The files for its folder."""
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
    """Where a syncer on another machine has its run folder, within the folder of its part."""
    return PurePosixPath(f"run-{run_id}")


def syncers_store(run: str, run_id: str) -> PurePosixPath:
    """Where it has the run's log and versions."""
    return syncers_folder(run_id) / "state" / run


def part_in(raw: bytes | str) -> Part:
    """Read `part.json`. Raises msgspec.DecodeError."""
    return msgspec.json.decode(raw, type=Part)


PartPhase = Literal["waiting", "running", "over", "failed", "stopped"]


class PartState(NamedTuple):
    """What an engine knows about a part. `stopped` ones can be started again."""

    phase: PartPhase
    stamp: str = ""
    why: str = ""
    node: NodeState = NodeState()

    @property
    def is_active(self) -> bool:
        """Whether it runs, or will run without our help."""
        return self.phase in ("waiting", "running")

    @property
    def is_cut_off(self) -> bool:
        """Whether the command has trained, and then crashed or was stopped before it finished."""
        if self.phase == "over":  # the run may have ended while it was being started again
            return self.node.has_stepped and bool(self.node.why) and self.node.stage != "running"
        return self.node.has_stepped and self.phase in ("failed", "stopped")

    def is_of_other_run(self, run_ids: Collection[str]) -> bool:
        """Whether the part belongs to another run, which only has the same name."""
        return self.stamp.partition("-")[0] not in ("", *run_ids)

    @staticmethod
    def of_folder(stamp: str, end: str, node: str) -> PartState:
        """From a part's files. `end` is "running", or its script's exit code, if that is known."""
        phases: dict[str, PartPhase] = {"running": "running", "0": "over", str(MISTAKE): "failed"}
        return PartState(phases.get(end, "stopped"), stamp, node=node_state_in(node))


def script_of(part: Part) -> str:
    """The text of a part's `start.sh`. `launcher/scripts/start.sh` explains the variables."""
    table, brought = part.table, part.brought
    has_command = bool(table.command) and not part.is_syncer
    trainer = list(brought.trainer) if brought else []
    is_python_known = bool(trainer and _PYTHON.fullmatch(trainer[-1]))
    bring_options = ["trainer" if trainer else "alone", *brought.requirements] if brought else []
    return scripts.program(
        "start.sh",
        [f'# This is "{part.name}" of the run "{part.run}".'],
        atoll_name=part.name,
        atoll_num_nodes=table.nodes,
        atoll_environment=[f"{name}={value}" for name, value in _environment_of(part).items()],
        atoll_setup=table.setup.strip(),
        atoll_program=shlex.split(table.command)[0] if has_command else "",
        atoll_command=list(part.atoll),
        atoll_version=__version__ if part.atoll == ("atoll",) else "",
        atoll_copy=f"{PACKAGES}/{brought.digest}" if brought else "",
        atoll_python=trainer if is_python_known else [],
        atoll_trainer=trainer[0] if trainer else "",
        atoll_bring_options=bring_options,
        atoll_max_deaths=MAX_DEATHS,
        atoll_pause_s=REPLACE_S,
    )


def _environment_of(part: Part) -> dict[str, str]:
    """The environment variables that are the same on all of a part's nodes, except its secrets."""
    table, port = part.table, str(part.master_port)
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
    """The words that start a command's Python, or else its program, whose first line may say."""
    words = shlex.split(command)
    if words[1:2] == ["run"] and PurePosixPath(words[0]).name in _RUNNERS:
        pythons = [number for number, word in enumerate(words) if _PYTHON.fullmatch(word)]
        return tuple(words[: pythons[0] + 1]) if pythons else (*words[:2], "python")
    return tuple(words[:1])


_PYTHON = re.compile(r"(.*/)?python[0-9.]*")
_RUNNERS = ("uv", "poetry", "pdm", "pipenv", "pixi", "hatch", "conda", "mamba", "micromamba")
"""With `run`, these programs choose an environment."""
