"""How much memory the syncer has for uploads, and whether a new run's model fits.

A *layout* says how the model is split into P fragments, and these into tiles. The first site sends
it, and the syncer refuses one that it could never merge.
"""

from __future__ import annotations

from atoll.common import machine
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.sizes import encoded_bytes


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
