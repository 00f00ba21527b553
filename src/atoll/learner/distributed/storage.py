"""Checks that a site fits on its machines, and decides what it keeps in memory and what on disk.

When a site joins, each of its machines adds up what it will hold: the needs of the site's processes
there, and those of the syncer if it is on the same machine. Two things can give way:

    the backup    holds the site's own weights during an evaluation (`model_backup.py`). If memory
                  is short, it is a file. The syncer then also moves its momentum to a file
    the copy      of the merged model speeds up a restart (`saved_shard.py`). It is left out if the
                  disk is short, or if it would take memory that is short

If the rest doesn't fit, the site is refused. The estimate is good to `ERROR`, and within that the
site only gets a warning. Memory that the trainer allocates after joining isn't known.
"""

from __future__ import annotations

import logging
import os
import socket
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from atoll.common import machine
from atoll.common.protocol import site
from atoll.common.protocol.syncer_needs import SyncerNeeds
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.run_terms import RunTerms
from atoll.tensors.needs import DISK_SHARE, Needs, process_needs

ERROR = 0.15
"""How far the estimate of the memory may be off (`benchmarks/fits.py memory`)."""
PROCESS_BYTES = 80_000_000
"""What Atoll's threads and compiled kernels add to a process, whatever the model (measured)."""
FEWEST_ROUNDS = 2
"""The rounds to assume for a run whose length in steps isn't known."""
NO_COPY = (
    "this site keeps no copy of the model, so a restart downloads all of it, and the model can't "
    "be rescued from here: %s. Free some space, or use another disk (--checkpoint)"
)
log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class Storage:
    """Where this process keeps its large buffers."""

    copy_folder: Path | None = None
    """The folder for its copy of the merged model; None if it keeps none."""
    backup_folder: Path | None = None
    """The folder for its backup's file; None if the backup is in memory."""
    copy_bytes: int = 0
    """The size of the copies on the site's fullest machine."""
    syncer_room_bytes: int = 0
    """The disk space that this machine's processes leave to the syncer."""


@dataclass(frozen=True, slots=True)
class _Machine:
    """The site's processes that share their memory."""

    needs: Needs
    """The sum of their needs."""
    free_bytes: int
    is_first: bool
    """Whether this process is the first of them, and so prints their warnings."""


def choose_storage(
    ranks: Ranks | Alone,
    model: ModelAccess,
    terms: RunTerms,
    folder: Path | None,
    is_new_model: bool,
) -> Storage:
    """Decide where to keep what, before anything large is allocated. `folder` is the place for this
    process's copy of the model. All processes raise JoinError if any machine has too little memory.
    """
    own = _needs_of(model, terms)
    here = _this_machine(ranks, own)
    needs, syncer = here.needs, terms.syncer_needs

    # Add up the memory, with everything in it, and with as little as possible.
    syncer_least, syncer_most = _syncer_memory(syncer, is_new_model)
    is_copy_in_memory = folder is not None and machine.is_in_memory(folder)
    most_bytes = needs.host + syncer_most + (needs.disk if is_copy_in_memory else 0)
    is_short = (1 + ERROR) * most_bytes > here.free_bytes
    backup_folder = _folder_with_room(needs.set_aside, folder) if is_short else None
    site_bytes = needs.host - (needs.set_aside if backup_folder else 0)
    if terms.checks_resources:
        ranks.agreed(lambda: _check_memory(here, site_bytes, syncer_least, bool(backup_folder)))

    # A copy is only useful if every process can save its shard.
    shares_disk = folder is not None and machine.disk_id(folder) == syncer.disk_id
    why_no_copy = ""
    if is_short and is_copy_in_memory:
        why_no_copy = f"{folder} is in memory, which is short"
    elif folder is not None:
        why_no_copy = _why_no_room(folder, own, needs, syncer.long_run_bytes if shares_disk else 0)
    if reasons := [*filter(None, ranks.exchange(why_no_copy))]:
        if ranks.is_first and not shares_disk:  # otherwise the syncer has the model on this disk
            log.warning(NO_COPY, reasons[0])
        folder = None

    # The trainer, or `atoll down`, will save the model, which is as large as the backup.
    files = [(Path(), needs.set_aside), (backup_folder, needs.set_aside), (folder, needs.disk)]
    if is_short:  # the syncer's momentum
        files.append((Path(tempfile.gettempdir()), syncer_most - syncer_least))
    room_bytes = syncer.room_bytes - sum(
        size for path, size in files if path is not None and machine.disk_id(path) == syncer.disk_id
    )
    if syncer.is_disk_in_memory and syncer_least:
        spare_bytes = here.free_bytes - site_bytes - syncer_least
        room_bytes = min(room_bytes, syncer.copy_bytes + spare_bytes)
    return Storage(folder, backup_folder, max(ranks.exchange(needs.disk)), max(0, room_bytes))


def _needs_of(model: ModelAccess, terms: RunTerms) -> Needs:
    needs = process_needs(
        num_owned=sum(portion.size for portion in chain.from_iterable(model.portions)),
        own_bytes=sum(model.pool.own_bytes),
        buffer_bytes=model.pool.buffer_bytes,
        num_held=model.num_held,
        has_gpu=model.side_stream is not None,
        codec=terms.uplink,
    )
    return needs._replace(host=needs.host + PROCESS_BYTES)


def _this_machine(ranks: Ranks | Alone, own: Needs) -> _Machine:
    key = machine.memory_id()
    of_all = enumerate(ranks.exchange([key, machine.free_memory_bytes(), own]))
    here = [(rank, free, needs) for rank, (other, free, needs) in of_all if other == key]
    local_ranks, free_bytes, needs = zip(*here, strict=True)
    total = Needs(*map(sum, zip(*needs, strict=True)))
    return _Machine(total, min(free_bytes), is_first=local_ranks[0] == ranks.rank)


def _syncer_memory(syncer: SyncerNeeds, is_new_model: bool) -> tuple[int, int]:
    """The least and the most memory that the syncer will take from this machine."""
    if syncer.memory_id != machine.memory_id():
        return 0, 0
    lifting_bytes = syncer.lifting_bytes if is_new_model else 0
    return syncer.least_memory_bytes + lifting_bytes, syncer.most_memory_bytes + lifting_bytes


def _folder_with_room(num_bytes: int, preferred: Path | None) -> Path | None:
    """A folder on a real disk that has room for a temporary file of this size."""
    for path in filter(None, [preferred, Path(tempfile.gettempdir()), Path()]):
        folder = machine.nearest_existing(path)
        is_usable = os.access(folder, os.W_OK) and not machine.is_in_memory(folder)
        if is_usable and (1 + ERROR) * num_bytes <= machine.free_disk_bytes(folder):
            return folder
    return None


def _check_memory(here: _Machine, site_bytes: int, syncer_bytes: int, has_file: bool) -> None:
    """Raise ValueError if the site can't fit into this machine's memory, and warn if it may not."""
    needed_bytes = site_bytes + syncer_bytes
    if (1 + ERROR) * needed_bytes <= here.free_bytes:
        return
    what = f"Atoll needs about {_size(needed_bytes)}"
    fixes = ["Give the job more memory, spread the model over more machines, or train adapters"]
    if syncer_bytes:
        what += f" ({_size(site_bytes)} for this site, and {_size(syncer_bytes)} for the syncer)"
        up = "put another machine first among the --site options, or set `on` under [syncer]"
        fixes.append(
            "To move the syncer, " + site.audience().choose(up=up, by_hand="start it elsewhere")
        )
    if not has_file:
        fixes.append(
            f"Free disk space for TMPDIR would replace {_size(here.needs.set_aside)} of it"
        )
    text = f"{what}, and {_size(here.free_bytes)} are free. {'. '.join(fixes)}"
    if (1 - ERROR) * needed_bytes > here.free_bytes:
        raise ValueError(f"{socket.gethostname()} has too little memory: {text}. {_to_skip()}")
    if here.is_first:
        log.warning("%s may run out of memory: %s", socket.gethostname(), text)


def _why_no_room(folder: Path, own: Needs, of_machine: Needs, reserved_bytes: int) -> str:
    """Why this machine's copies would take too much of the disk, beside `reserved_bytes` for the
    syncer. Empty if they fit.
    """
    with suppress(OSError):
        if sum(file.stat().st_size for file in folder.iterdir()) >= own.disk:
            return ""  # after a restart, the files exist already and are only replaced
    free_bytes = machine.free_disk_bytes(folder)
    if of_machine.disk <= DISK_SHARE * (free_bytes - reserved_bytes):
        return ""
    return (
        f"it takes {_size(of_machine.disk)}, and {_size(free_bytes)} are free in {folder.parent} "
        f"on {socket.gethostname()}. To leave room for the trainer's own files, it needs "
        f"{_size(round(of_machine.disk / DISK_SHARE))}"
    )


def check_syncer_disk(syncer: SyncerNeeds, room_bytes: int, num_rounds: int) -> None:
    """Raise ValueError if the syncer's files can't fit into `room_bytes`. `num_rounds` is the run's
    expected length. If that is 0 for unknown, warn if a long run wouldn't fit.
    """
    needed_bytes = syncer.disk_bytes(num_rounds) if num_rounds else syncer.long_run_bytes
    if not syncer.disk_id or needed_bytes <= room_bytes:
        return
    length = f"this run of about {num_rounds:,} rounds" if num_rounds else "a long run"
    kept = syncer.room_bytes - room_bytes
    fix = site.audience().choose(
        up="keep the run on another disk or in a bucket with --at, or on Kubernetes raise "
        "`disk_gb` under [syncer]",
        by_hand="move the run's folder to another disk",
    )
    text = (
        f"{length} needs {_size(needed_bytes + kept)} in {syncer.folder}"
        + (
            f", of which {_size(kept)} are for this site's files and the saved model"
            if kept
            else ""
        )
        + f", and {_size(syncer.room_bytes)} are free. Free some space, or {fix}"
    )
    if num_rounds or syncer.disk_bytes(FEWEST_ROUNDS) > room_bytes:
        raise ValueError(f"the syncer's disk is too small: {text}. {_to_skip()}")
    log.warning("the syncer's disk may fill up: %s", text)


def _to_skip() -> str:
    setting = "skip_resource_check = true under [run]"
    return "To try anyway, " + site.audience().choose(
        up=f"add --skip-resource-check (in a run file: {setting})",
        by_hand=f"set {setting}, and restart the syncer",
    )


def _size(num_bytes: int) -> str:
    return f"{num_bytes / 1e9:,.1f} GB" if num_bytes >= 10**9 else f"{num_bytes / 1e6:,.1f} MB"
