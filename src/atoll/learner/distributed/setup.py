"""Builds a process's `Operations` while the learner joins (`learner/assembly.py`).

`Operations` copies weights out of the model for uploads, and writes merged weights into it. Each
value of the model is *owned* by one of the site's processes, which does that for it. A process's
*shard* is its copy of the last merged version of the values that it owns.

Large buffers are checked and allocated here, so that a site fails now and not in the middle of
training. All processes run this code together, and use two collective calls:

    ranks.exchange(value)    returns a list of every process's value. Values travel as JSON
    ranks.agreed(function)   calls it, and raises JoinError in all processes if it fails in any
"""

from __future__ import annotations

import logging
import socket
from contextlib import suppress
from itertools import chain
from pathlib import Path

import msgspec

from atoll.common.machine import free_disk_bytes, free_memory_bytes
from atoll.learner.channel import Channel
from atoll.learner.distributed.division import Box, Division
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.model_backup import ModelBackup
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import SavedShard, shard_identity
from atoll.learner.distributed.shard import ModelShard
from atoll.learner.distributed.weights import Weights
from atoll.tensors import Layout
from atoll.tensors.fastest import FASTEST
from atoll.tensors.needs import DISK_SHARE, Needs, process_needs
from atoll.tensors.published import Version

NO_COPY = (
    "this site keeps no copy of the model, so a restart downloads all of it, and the model can't "
    "be rescued from here: %s. Free some space, or use another disk (--checkpoint)"
)
log = logging.getLogger("atoll.learner")


def operations_for(
    ranks: Ranks | Alone,
    layout: Layout,
    weights: Weights,
    channel: Channel,
    run_id: str = "",
    folder: Path | None = None,
) -> Operations:
    """Create this process's `Operations`, without starting it. Its shard is saved in `folder`, if
    there is room. All processes raise JoinError if any has too little memory.
    """
    division = _divide_model(ranks, layout, weights)
    model = ModelAccess(division, weights, ranks)
    owned_by_fragment = division.portions(ranks.rank)
    num_owned = sum(portion.size for portion in chain.from_iterable(owned_by_fragment))

    # Check the memory, then allocate it.
    needs = process_needs(
        num_owned=num_owned,
        own_bytes=sum(model.pool.own_bytes),
        buffer_bytes=model.pool.buffer_bytes,
        num_held=model.num_held,
        has_gpu=model.side_stream is not None,
        codec="int4",
    )
    needs_by_machine = _needs_by_machine(ranks, needs)
    needs_here = needs_by_machine[socket.gethostname()]
    ranks.agreed(lambda: _check_memory(needs_here))
    backup = ModelBackup(model, ranks)  # for the local weights, while merged ones are evaluated

    def allocate() -> None:
        model.pool.allocate(model.device, model.side_stream)
        backup.allocate()

    ranks.agreed(allocate)

    # Check the disk. A copy there is only useful if every process can save its shard.
    reasons = ranks.exchange("" if folder is None else _why_no_room(folder, needs, needs_here))
    if any(reasons):
        if ranks.is_first:
            log.warning(NO_COPY, next(filter(None, reasons)))
        folder = None

    FASTEST.expect(num_owned)  # for a large model, start to compile the faster kernels now
    shard = ModelShard(owned_by_fragment, model.dtypes, FASTEST)
    saved = SavedShard(
        folder,
        shard_identity(run_id, division, ranks.rank),
        shard.values,
        share_done=lambda: channel.progress.share_done,
        machine_bytes=max(
            sum(process.disk for process in machine) for machine in needs_by_machine.values()
        ),
    )
    return Operations(
        ranks, model, shard, saved, backup, wake=channel.wake.set, on_crash=channel.die
    )


def _divide_model(ranks: Ranks | Alone, layout: Layout, weights: Weights) -> Division:
    """Decide which process owns which values, from the part (`Box`) of each tensor that it has."""
    own_boxes = ranks.agreed(
        lambda: msgspec.to_builtins({name: weights.box(name) for name in weights})
    )
    boxes_by_rank = msgspec.convert(ranks.exchange(own_boxes), list[dict[str, Box]])
    division = ranks.agreed(lambda: Division(layout, boxes_by_rank))
    if isinstance(ranks, Ranks):  # there are several processes
        # Those with replicas of the same values, as under DDP, need a process group to broadcast.
        ranks.form_teams(division.teams, tensors=weights.given.values())
    return division


def saved_versions(ranks: Ranks | Alone, operations: Operations) -> dict[int, Version]:
    """Load the saved shards from disk. Returns the version of each fragment for which all processes
    have loaded the same version.
    """
    own = [operations.saved.load(fragment) for fragment in range(len(operations.versions))]
    versions = {}
    loaded_by_rank = ranks.exchange(own)
    for fragment, (first, *others) in enumerate(zip(*loaded_by_rank, strict=True)):
        if first is not None and all(other == first for other in others):
            versions[fragment] = Version(*first)  # JSON may have made it a list
    return versions


def _needs_by_machine(ranks: Ranks | Alone, own: Needs) -> dict[str, list[Needs]]:
    """The memory and disk space that each of the site's processes needs, by host name."""
    machines: dict[str, list[Needs]] = {}
    for host, needs in ranks.exchange([socket.gethostname(), own]):
        machines.setdefault(host, []).append(Needs(*needs))
    return machines


def _check_memory(processes: list[Needs]) -> None:
    """Raise ValueError if this machine's processes together need more host memory than is free."""
    needed_bytes, free_bytes = sum(process.host for process in processes), free_memory_bytes()
    if needed_bytes > free_bytes:
        who = f"the {len(processes)} processes" if len(processes) > 1 else "the process"
        raise ValueError(
            f"{socket.gethostname()} has too little memory: Atoll needs {needed_bytes / 1e9:.1f} "
            f"GB for {who} there, mostly for two copies of the model, and {free_bytes / 1e9:.1f} "
            "GB are free. Give the job more, use more machines, or train adapters"
        )


def _why_no_room(folder: Path, own: Needs, processes: list[Needs]) -> str:
    """Why this machine's shards would take too much of the disk. Empty if they fit."""
    with suppress(OSError):
        if sum(file.stat().st_size for file in folder.iterdir()) >= own.disk:
            return ""  # after a restart, the files exist already and are only replaced
    needed_bytes, free_bytes = sum(process.disk for process in processes), free_disk_bytes(folder)
    if needed_bytes <= DISK_SHARE * free_bytes:
        return ""
    return (
        f"it takes {_size(needed_bytes)}, and {_size(free_bytes)} are free in {folder.parent} "
        f"on {socket.gethostname()}. To leave room for the trainer's own files, it needs "
        f"{_size(round(needed_bytes / DISK_SHARE))}"
    )


def _size(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:,.1f} GB" if num_bytes >= 10**9 else f"{num_bytes / 1e6:,.1f} MB"
