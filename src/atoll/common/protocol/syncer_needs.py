"""`SyncerNeeds`: the memory and disk space that the syncer will take, as it tells a joining site.

The syncer estimates them in `syncer/capacity.py`. The site adds its own needs if it is on the same
machine, and checks that the run fits (`learner/distributed/storage.py`).
"""

from __future__ import annotations

from dataclasses import dataclass

LONG_RUN_COPIES, LONG_RUN_ROUNDS = 3, 30
"""However long a run is, a syncer whose disk is short gets by with this many full copies of the
model, and the increments of this many rounds (`benchmarks/fits.py disk`)."""


@dataclass(frozen=True, slots=True)
class SyncerNeeds:
    """All zero until the run has a model, and for a guest."""

    memory_id: str = ""
    """Equal to a site's `machine.memory_id()` if the two share their memory."""
    least_memory_bytes: int = 0
    """The memory that the syncer still has to allocate, if it keeps its momentum on disk."""
    most_memory_bytes: int = 0
    """The same if it keeps its momentum in memory."""
    lifting_bytes: int = 0
    """What the merge rule for a new model needs on top of both."""
    disk_id: str = ""
    """The `machine.disk_id` of the run's files. Empty in a bucket, and once merging has begun."""
    folder: str = ""
    """Where those files are, for messages."""
    room_bytes: int = 0
    """The free space there, plus what the run's files take already."""
    is_disk_in_memory: bool = False
    copy_bytes: int = 0
    """The size of the files of a full copy of the model."""
    round_bytes: int = 0
    """The size of the files that one merge of every fragment adds."""

    @property
    def long_run_bytes(self) -> int:
        """The disk space that is enough for a run of any length."""
        return LONG_RUN_COPIES * self.copy_bytes + LONG_RUN_ROUNDS * self.round_bytes

    def disk_bytes(self, num_rounds: int) -> int:
        """The disk space for a run of this many rounds. A short run needs no second copy."""
        return min(self.copy_bytes + num_rounds * self.round_bytes, self.long_run_bytes)
