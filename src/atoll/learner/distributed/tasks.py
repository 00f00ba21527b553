"""The two operations on the model, and the task that each becomes in each process.

A *cut* copies a fragment (a group of the model's tensors) and encodes it for upload. An *install*
applies a newly merged version of a fragment. The driver, the thread that talks to the syncer,
creates an *operation* in the first process (rank 0). `operations.py` turns it into one *task* in
every process, for the values that this process owns. A process's *shard* is the last installed
version of those values (`shard.py`).
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field

from torch import Event

from atoll.core.ids import PseudoGradientId
from atoll.learner.distributed.buffer_pool import FragmentBuffer
from atoll.learner.distributed.operation_messages import CutHeader, InstallHeader
from atoll.tensors.published import TileUpdate, Update
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile


@dataclass(eq=False, slots=True)
class CutOperation:
    """An order to copy a fragment and encode it for upload."""

    fragment: int
    id: PseudoGradientId | None = None
    """The pseudo-gradient (the change from training) that this cut makes, if it makes one."""
    codec: Codec | None = None
    """How to encode the change. With None, the exact values are encoded instead."""
    reads_installed: bool = False
    """Read the exact values from the installed version, instead of from the model in training.
    Such a cut needs no buffer, and skips the boundary.
    """
    files: Future[list[TileFile]] = field(default_factory=Future)
    """Resolves to the encoded tiles, or raises NotFiniteError."""
    was_sent: bool = False
    """Whether an upload was already attempted, in which case the syncer may have some tiles."""
    withdrawn: bool = False
    """Set by the driver when it no longer wants the result."""


@dataclass(eq=False, slots=True)
class InstallOperation:
    """An order to install a version of a fragment."""

    fragment: int
    rule: str
    """With "set", the version replaces the model's values. "keep" adds a difference instead, which
    preserves the local training that the version doesn't contain yet."""
    update: Update
    """The downloaded version. Its tiles are dropped once every process has its blocks."""
    accepted: CutOperation | None = None
    """This learner's own pseudo-gradient that was merged into the version, if any."""
    scale: float = 0.0
    """The factor with which `accepted` is subtracted."""
    withdrawn: bool = False
    """Set by the driver when it no longer wants the result."""


Operation = CutOperation | InstallOperation


@dataclass(eq=False, slots=True)
class CutTask:
    """This process's share of a cut. `operation` is None except in the first process."""

    header: CutHeader
    operation: CutOperation | None
    buffer: FragmentBuffer | None
    """Receives the copy of the model's values. None if the cut reads the shard instead."""
    events: Sequence[Event] = ()
    """The GPU may use the buffer until these events have completed."""


@dataclass(eq=False, slots=True)
class InstallTask:
    """This process's share of an install. The fields mean the same as in `CutTask`."""

    header: InstallHeader
    operation: InstallOperation | None
    buffer: FragmentBuffer
    updates: list[TileUpdate]
    """For each tile in which this process owns values, the files that update its shard."""
    events: Sequence[Event] = ()


Task = CutTask | InstallTask
