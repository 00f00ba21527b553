"""Defines a *part* of a run, which is the syncer or one site.

The syncer coordinates the run, and sites train. A part's *place* says where it runs, such as
`ssh://me@box`, and an *engine* is the code for one kind of place (SSH, Slurm, Kubernetes and so
on).

`Part` says what to start. An engine uploads it as `part.json`, together with the script `start.sh`
(`start_files.py`), and `atoll part` reads it on each node. `PartState` goes the other way: it is
what the engine reports about the part.
"""

from __future__ import annotations

import dataclasses
import hashlib
import zlib
from collections.abc import Collection
from pathlib import PurePosixPath
from typing import Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from atoll.common.observe.account import Account
from atoll.common.protocol.site import KEEPS_OFF_HUB, MISTAKE
from atoll.launcher.config.sites import SYNCER, Place, SiteTable
from atoll.launcher.node.restarts import HEALTHY_S
from atoll.launcher.node.state import NodeState, node_state_in

SCRIPT = "start.sh"
PART = "part.json"
STANDBY_LOG = "standby.log"
"""The output of a site's standby syncer, if that has ever been started."""
LOG_FILES = {PurePosixPath("log"), PurePosixPath(STANDBY_LOG)}
ASKED_TO_STOP = "asked-to-stop"
"""A file that isn't empty if `atoll up` or `atoll down` has stopped the part (`ssh.sh`)."""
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
    """How to find the trainer's Python (see `start_files.py`). Empty if there is no trainer."""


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
    notify: str = ""
    """The user's command for events (`notifier.py`). It may contain a secret."""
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
    earlier_account: Account = Account()
    """The time and cost so far, if the run continues an unfinished one."""
    public_key: str = ""
    """The public key with which sites may open tunnels to the syncer's machine."""
    places: tuple[Place, ...] = ()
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
    def is_on_ssh_machine(self) -> bool:
        """Whether the part's machine stays on, and costs money, after the part has exited."""
        return self.table.on.startswith("ssh://")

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
        """The port for torch.distributed at a site with several nodes, from 10,002 to 19,999.

        It is derived from the names, so a site's nodes agree on it without talking, and two sites
        on one machine almost always get different ports.
        """
        first_port, num_ports = 10_002, 9998
        return first_port + zlib.crc32(f"{self.run} {self.name}".encode()) % num_ports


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
    def is_standby(self) -> bool:
        """Whether this is a running site that has taken over as the syncer, or would."""
        return self.is_active and self.node.standby != "none"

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
    def of_folder(stamp: str, end: str, state_json: str) -> PartState:
        """Build the state from the files in a part's folder.

        `end` is "running", the exit code of `start.sh`, or empty.
        """
        phases: dict[str, PartPhase] = {"running": "running", "0": "over", str(MISTAKE): "failed"}
        return PartState(phases.get(end, "stopped"), stamp, node=node_state_in(state_json))


NOT_THERE = PartState("stopped")
"""The state of a part that its place doesn't know."""
