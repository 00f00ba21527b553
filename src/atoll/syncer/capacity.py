"""How much memory, disk space and cores the syncer needs, and whether a new run's model fits.

A *layout* says how the model is split into P fragments, and these into tiles. The first site sends
it, and the syncer refuses one that it could never merge.
"""

from __future__ import annotations

import socket
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil

from atoll.common import machine
from atoll.common.protocol.syncer_needs import SyncerNeeds
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.interface import Blobs
from atoll.common.store.log.chain import VERSIONS
from atoll.syncer.global_parameters import GlobalParameters
from atoll.syncer.merger.pool import MIN_THREADS, num_processes
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.needs import IN_TRANSIT, LIFTED_BYTES_PER_PARAM
from atoll.tensors.sizes import encoded_bytes
from atoll.tensors.tiles import bytes_of

# These were measured with `benchmarks/fits.py memory`.
MAIN_BYTES, MERGER_BYTES = 60_000_000, 450_000_000
"""The memory of the syncer's main process, and of a process with a merger, without any tensors."""
TILE_WORK_BYTES = 12
"""The memory per value of a tile while a merger's thread works on it."""
UPLOADS_PER_SITE = 3
"""How many of a site's fragments are usually at the syncer at once."""
LOGIN_NODE_SHARES = 4
"""On a Slurm login node, the mergers use one in this many cores."""


def layout_refusal(settings: SyncerSettings, layout: Layout) -> str:
    """Why this layout doesn't fit the run's settings; empty if it does."""
    P = settings.protocol.P
    if layout.num_fragments not in settings.protocol.fragment_counts:
        return f"it has {layout.num_fragments} fragments, but this run has P = {P}"
    if layout.tile_numel != settings.tile_numel:
        return "its tiles have another size: use the same version of Atoll everywhere"
    largest_bytes = max(
        encoded_bytes(settings.uplink, fragment.numel) for fragment in layout.fragments
    )
    # A merge holds the uploads of at least `quorum` learners in memory at once.
    needed, limit = settings.protocol.quorum * largest_bytes, upload_limit_bytes(settings)
    if needed > limit:
        return (
            f"merging its largest fragment takes {needed} bytes, but the syncer is limited to "
            f"{limit}: use a larger P or a machine with more memory"
        )
    return ""


def upload_limit_bytes(settings: SyncerSettings) -> int:
    """How much memory uploads may take, in all mergers together."""
    service = settings.service
    if service.memory_bytes:
        return service.memory_bytes
    if service.ray:
        from atoll.syncer.merger.on_ray import cluster_memory_bytes

        return int(machine.UPLOAD_SHARE * cluster_memory_bytes())
    return int(machine.UPLOAD_SHARE * machine.memory_bytes())


def usable_cores(settings: SyncerSettings) -> int:
    """How many cores the mergers may use. A login node is shared with a cluster's other users."""
    num_cores = machine.num_cores()
    if settings.service.cores:
        return min(num_cores, settings.service.cores)
    return max(1, num_cores // LOGIN_NODE_SHARES) if machine.is_slurm_login_node() else num_cores


def scratch_folder(blobs: Blobs) -> Path:
    """Where to put the momentum if memory is short. The temporary folder may be in memory too."""
    temporary = Path(tempfile.gettempdir())
    return (
        blobs.root
        if isinstance(blobs, FolderBlobs) and machine.is_in_memory(temporary)
        else temporary
    )


def spare_memory_bytes(settings: SyncerSettings, layout: Layout) -> int:
    """The memory that the momentum leaves free: for the merges, and for the transfers of a site on
    the same machine.
    """
    in_transit = round(IN_TRANSIT * encoded_bytes(settings.uplink, layout.numel))
    return _working_bytes(settings, layout) + _lifting_bytes(layout) + in_transit


def _working_bytes(settings: SyncerSettings, layout: Layout) -> int:
    """The memory for the uploads and the tiles that the mergers are working on."""
    largest_numel = max(fragment.numel for fragment in layout.fragments)
    uploads = settings.protocol.M * UPLOADS_PER_SITE * encoded_bytes(settings.uplink, largest_numel)
    # One fragment may be merged while the one before it is still being written.
    num_tiles = min(max(MIN_THREADS, usable_cores(settings)), 2 * max(map(len, layout.tiles)))
    return uploads + num_tiles * TILE_WORK_BYTES * min(layout.tile_numel, largest_numel)


def syncer_needs(parameters: GlobalParameters, blobs: Blobs) -> SyncerNeeds:
    """What this syncer will take from its machine. This blocks, because it reads the disk."""
    settings, layout = parameters.settings, parameters.layout
    num_children = num_processes(layout, settings.protocol.M, usable_cores(settings))
    needs = SyncerNeeds()
    if isinstance(blobs, FolderBlobs):
        needs = _disk_needs(parameters, blobs, num_mergers=num_children or 1)
    if settings.service.ray:  # the mergers are on other machines
        return needs
    least_bytes = MAIN_BYTES * bool(num_children) + MERGER_BYTES * (num_children or 1)
    least_bytes += _working_bytes(settings, layout) - _held_bytes()
    momentum_bytes = encoded_bytes("bf16", layout.numel)
    if needs.is_disk_in_memory:
        least_bytes += needs.copy_bytes
    if machine.is_in_memory(scratch_folder(blobs)):  # then a file for the momentum saves nothing
        least_bytes, momentum_bytes = least_bytes + momentum_bytes, 0
    return replace(
        needs,
        memory_id=machine.memory_id(),
        least_memory_bytes=max(0, least_bytes),
        most_memory_bytes=max(0, least_bytes + momentum_bytes),
        lifting_bytes=_lifting_bytes(layout),
    )


def _lifting_bytes(layout: Layout) -> int:
    """The memory that the `lifted` rule needs while it works on the largest matrix."""
    pieces = [piece for fragment in layout.fragments for piece in fragment.pieces]
    numels = [piece.numel for piece in pieces if piece.kind == "matrix"]
    return LIFTED_BYTES_PER_PARAM * max(numels, default=0)


def _disk_needs(parameters: GlobalParameters, blobs: FolderBlobs, num_mergers: int) -> SyncerNeeds:
    """The fields about the disk. Once merging has begun, a new site changes nothing about it."""
    if any(chain.version for chain in parameters.chains.values()):
        return SyncerNeeds()
    # With each version of a fragment, every merger writes a parity file of a tile's size.
    files = [[*tiles, *tiles[:num_mergers]] for tiles in parameters.layout.tiles]
    own_bytes = 0
    for path in (blobs.root / VERSIONS).rglob("*"):
        with suppress(OSError):
            own_bytes += path.stat().st_size
    return SyncerNeeds(
        disk_id=machine.disk_id(blobs.root),
        folder=f"{blobs.root.absolute()} on {socket.gethostname()}",
        room_bytes=machine.free_disk_bytes(blobs.root) + own_bytes,
        is_disk_in_memory=machine.is_in_memory(blobs.root),
        copy_bytes=sum(bytes_of(tiles, "fp32") for tiles in files),
        round_bytes=sum(
            bytes_of(tiles, parameters.settings.merge.downlink_codec) for tiles in files
        ),
    )


def _held_bytes() -> int:
    """The memory that the syncer and its mergers have allocated so far."""
    total = 0
    for process in (psutil.Process(), *psutil.Process().children()):
        with suppress(psutil.Error):
            info = process.memory_info()
            total += info.rss - getattr(info, "shared", 0)  # without mapped files
    return total
