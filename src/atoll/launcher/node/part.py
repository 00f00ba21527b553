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
from atoll.deleting import PACKAGES, UNPACK_WORK
from atoll.launcher.config.sites import SYNCER, SiteTable
from atoll.launcher.node.restarts import HEALTHY_S
from atoll.launcher.node.state import NodeState, node_state_in

SCRIPT, PART, SECRETS, WORK = "start.sh", "part.json", "secrets.sh", "work.tgz"
COPY_NOTES = "copy-notes"
"""Says which files of the working folder the site had written itself (`deleting.UNPACK_WORK`)."""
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


class Brought(msgspec.Struct, frozen=True):
    """The Atoll that a part brings along."""

    digest: str
    requirements: tuple[str, ...]
    trainer: tuple[str, ...]
    """See `python_in`. Empty on a machine that only has the syncer."""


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
    brought: Brought | None = None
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
    """The text of `start.sh`."""
    table, atoll = part.table, shlex.join(part.atoll)
    env = {"PYTHONUNBUFFERED": "1", UNDER_UP: "1", **table.env}
    exports = [f"export {name}={shlex.quote(value)}" for name, value in env.items()]
    if table.nodes > 1:  # torchrun reads the names with PET_, other launchers those without
        exports += [
            f"export NNODES={table.nodes} MASTER_PORT={part.master_port}",
            "export PET_NNODES=$NNODES PET_NODE_RANK=$NODE_RANK",
            "export PET_MASTER_ADDR=$MASTER_ADDR PET_MASTER_PORT=$MASTER_PORT",
        ]
    elif not part.is_syncer:  # the default port may be taken by another site on this machine
        exports.append(f"export PET_MASTER_PORT={part.master_port}")
    if table.num_gpus and not part.is_syncer:
        exports.append(f"export PET_NPROC_PER_NODE={table.num_gpus}")
    checks = [_VERSION.format(version=__version__)] if atoll == "atoll" else []
    if part.brought:
        checks = [f"export PATH=$atoll_home/{PACKAGES}/{part.brought.digest}/bin:$PATH\n"]
    if table.command and not part.is_syncer:
        checks.append(_COMMAND.format(program=shlex.quote(shlex.split(table.command)[0])))
    if part.brought:
        checks.append(_bringing(part.brought))
    return _SCRIPT.format(
        part=part,
        unpack=UNPACK_WORK,
        exports="\n".join(exports),
        setup=table.setup.strip() or ": no setup",
        checks="".join(checks),
        atoll=atoll,
        max_deaths=MAX_DEATHS,
        replace_s=REPLACE_S,
        can_move=CAN_MOVE,
    )


def python_in(command: str) -> tuple[str, ...]:
    """The words that start a command's Python, or else its program, whose first line may say."""
    words = shlex.split(command)
    if words[1:2] == ["run"] and PurePosixPath(words[0]).name in _RUNNERS:
        pythons = [number for number, word in enumerate(words) if _PYTHON.fullmatch(word)]
        return tuple(words[: pythons[0] + 1]) if pythons else (*words[:2], "python")
    return tuple(words[:1])


def _bringing(brought: Brought) -> str:
    """Code that finds the trainer's Python, and makes Atoll run in it."""
    python, find = shlex.join(brought.trainer), ""
    if not (brought.trainer and _PYTHON.fullmatch(brought.trainer[-1])):
        python, find = '"$atoll_python"', _FIND_PYTHON.format(program=python or "true")
    script = f'"$atoll_home/{PACKAGES}/{brought.digest}/atoll/launcher/node/bring.py"'
    arguments = shlex.join(["trainer" if brought.trainer else "alone", *brought.requirements])
    return find + _BRING.format(command=f"{python} {script} {arguments}")


_PYTHON = re.compile(r"(.*/)?python[0-9.]*")
_RUNNERS = ("uv", "poetry", "pdm", "pipenv", "pixi", "hatch", "conda", "mamba", "micromamba")
"""With `run`, these programs choose an environment."""
_FIND_PYTHON = """\
atoll_python=$(head -c 300 "$(command -v {program})" 2>/dev/null |
    LC_ALL=C sed -n '1s|^#! *\\(/[^ ]*/python[0-9.]*\\).*|\\1|p')
[ -n "$atoll_python" ] || atoll_python=$(command -v python3 || command -v python) ||
    refuse "there is no Python here: let --setup install one, or activate its environment"
"""
_BRING = """\
atoll_code=$({command}) || finish 2
eval "${{atoll_code##*$'\\n'}}"
"""
_VERSION = """\
found=$(atoll --version 2>&1) ||
    refuse "Atoll isn't installed: let the setup command install it, or activate its environment"
[[ $found == *"atoll {version}" ]] ||
    refuse "this machine has $found, but the run needs {version}: let the setup install that"
"""
_COMMAND = """\
command -v {program} >/dev/null ||
    refuse "there is no command" {program} "here: let the setup install or activate it"
"""
_SCRIPT = """\
#!/bin/bash
# Starts "{part.name}" of the run "{part.run}" on this node, and keeps it running.
#   start.sh check    only set up      start.sh probe    also try to reach the syncer
#   start.sh tied     stop when standard input closes
atoll_home=$(cd "$(dirname "$0")" && pwd) atoll_mode=$1
shift $#
chmod -R go= "$atoll_home"/{{part.json,secrets.sh}}
finish() {{
    trap - EXIT
    if [ "$atoll_mode" != check ] && [ "$atoll_mode" != probe ]; then
        echo "{part.name} has ended on $HOSTNAME with code $1"
        echo "$1" >"$atoll_home/ended"
    fi
    [ -z "$atoll_watcher" ] || kill "$atoll_watcher" 2>/dev/null
    exit "$1"
}}
refuse() {{ echo "atoll: $*" >&2; finish 2; }}
trap 'finish 75' TERM
if [ "$atoll_mode" = tied ]; then
    # Without the part's lock, or the part would seem to run on after this script was killed.
    {{ eval "exec $ATOLL_LOCK>&-"; read -r _; kill $$; }} <&0 &
    atoll_watcher=$!
fi
exec </dev/null
[ "$atoll_mode" = check ] || [ "$atoll_mode" = probe ] || : >"$atoll_home/state.json"

if [ -z "$ATOLL_IN_PLACE" ]; then
    cd "$atoll_home" || finish 2
    [ ! -s work.tgz ] || ({unpack}) || refuse "can't unpack the working folder: see above"
    mkdir -p work && cd work || finish 2
fi
. "$atoll_home/secrets.sh"
{exports}

trap 'refuse "the setup command failed: see its output above"' EXIT
set -e
{setup}
set +eu
trap - EXIT
# Whatever is newer than this mark is a result. The times of files have steps of up to 10 ms.
[ -e "$atoll_home/set-up" ] || {{ touch "$atoll_home/set-up"; sleep 0.02; }}
{checks}\
[ "$atoll_mode" = check ] && exit 0
[ "$atoll_mode" = probe ] && exec {atoll} part --probe "$atoll_home/part.json"

# The supervisor decides about restarts. This loop only replaces a supervisor that has died itself.
deaths=0
while :; do
    began=$SECONDS
    {atoll} part "$atoll_home/part.json" &
    trap 'kill $! 2>/dev/null; wait $! && finish 0; finish 75' TERM
    wait $!
    code=$?
    case $code,${can_move} in 0,* | 2,* | 1,1) finish $code ;; esac
    deaths=$((SECONDS - began > 60 ? 1 : deaths + 1))
    ((deaths < {max_deaths})) || refuse "its supervisor keeps dying: repeat 'atoll up'"
    echo "atoll: the supervisor of {part.name} has died with code $code" >&2
    sleep $(({replace_s} * deaths * deaths)) &
    wait $!
done
"""
