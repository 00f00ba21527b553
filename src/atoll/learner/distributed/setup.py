"""Builds a process's `Operations` while the learner joins (`learner/assembly.py`).

`Operations` copies weights out of the model for uploads, and writes merged weights into it. Each
value of the model is *owned* by one of the site's processes, which does that for it. A process's
*shard* is its copy of the last merged version of the values that it owns.

Large buffers are allocated here, so that a site fails now and not in the middle of training.
`storage.py` has checked that they fit. All processes run this code together, and use two collective
calls:

    ranks.exchange(value)    returns a list of every process's value. Values travel as JSON
    ranks.agreed(function)   calls it, and raises JoinError in all processes if it fails in any
"""

from __future__ import annotations

from itertools import chain

from atoll.learner.channel import Channel
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.model_backup import ModelBackup
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import SavedShard, shard_identity
from atoll.learner.distributed.shard import ModelShard
from atoll.learner.distributed.storage import Storage
from atoll.tensors.fastest import FASTEST
from atoll.tensors.published import Version


def operations_for(
    ranks: Ranks | Alone, model: ModelAccess, channel: Channel, storage: Storage, run_id: str = ""
) -> Operations:
    """Create this process's `Operations`, without starting it. All processes raise JoinError if any
    can't allocate its buffers.
    """
    # For the local weights, while merged ones are evaluated.
    backup = ModelBackup(model, ranks, storage.backup_folder)

    def allocate() -> None:
        model.pool.allocate(model.device, model.side_stream)
        backup.allocate()

    ranks.agreed(allocate)
    num_owned = sum(portion.size for portion in chain.from_iterable(model.portions))
    FASTEST.expect(num_owned)  # for a large model, start to compile the faster kernels now
    shard = ModelShard(model.portions, model.dtypes, FASTEST)
    saved = SavedShard(
        storage.copy_folder,
        shard_identity(run_id, model.division, ranks.rank),
        shard.values,
        share_done=lambda: channel.progress.share_done,
        machine_bytes=storage.copy_bytes,
    )
    return Operations(
        ranks, model, shard, saved, backup, wake=channel.wake.set, on_crash=channel.die
    )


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
