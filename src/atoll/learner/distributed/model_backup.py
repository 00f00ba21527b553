"""Swaps the merged weights into the model for a while, as for an evaluation (`Learner.merged`).

Meanwhile the model's own values are kept in a backup. That is in host memory, because the device
may have no room for a second copy. It is allocated while joining, so that a site doesn't run out of
memory at its first evaluation. If memory is short, the backup is a temporary file (`storage.py`).

Each process backs up the *slices* (ranges of tensors) that it owns. All of a site's processes have
to swap together, because writing to the model runs collectives.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor

from atoll.learner.distributed.buffer_pool import FragmentBuffer
from atoll.learner.distributed.division import Slice
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.shard import ModelShard, Staging
from atoll.tensors.raw_bytes import bytes_in_file, private_floats


class ModelBackup:
    """The memory in which `use_published` keeps this process's own values."""

    def __init__(self, model: ModelAccess, ranks: Ranks | Alone, folder: Path | None):
        self._model, self._ranks = model, ranks
        self._folder = folder
        """Where to put the backup's file. None keeps it in memory."""
        self._backup: list[Staging] = []
        """For each fragment, a tensor for each slice. Empty unless it is allocated."""
        self._num_open_blocks = 0
        """How many `use_published` blocks are open."""

    @torch.inference_mode(False)  # inference tensors are read-only outside inference mode
    def allocate(self) -> None:
        """Allocate the backup."""
        pool, backup = self._model.pool, []
        for fragment, num_bytes in enumerate(pool.own_bytes):
            if self._folder is not None:
                raw = bytes_in_file(num_bytes, self._folder)
            else:  # the pool aligns the slices, so the size is divisible by a float's four bytes
                raw = private_floats(num_bytes // 4).zero_().view(torch.uint8)
            backup.append(pool.staging(FragmentBuffer(raw, is_for_installs=False), fragment))
        self._backup = backup

    def release(self) -> None:
        """Free the backup after the learner has left, because another learner may join."""
        self._backup = []

    @contextmanager
    def use_published(self, shard: ModelShard) -> Iterator[None]:
        """Load the published (last merged) values from `shard` into the model for this block, and
        restore the model's own values afterwards.

        Two blocks may overlap without being nested. `Site.close` uses that to send the learner's
        own work, and still end up with the values that the trainer wants to save:

                             model afterwards        backup afterwards
            first begins     published               own
            second begins    unchanged: "to save"    own
            first ends       own                     to save
            second ends      to save
        """
        if not self._backup:
            self.allocate()
        backup = self._backup  # `release` may drop the attribute during the block
        is_first_block = self._num_open_blocks == 0
        if is_first_block:
            for staging in backup:
                for slice_, target in staging.items():
                    target.copy_(self._model.read(slice_))
            self._model.overwrite(shard.slices)
        self._num_open_blocks += 1
        has_failed = True
        try:
            yield
            has_failed = False
        finally:
            self._num_open_blocks -= 1
            is_last_block = self._num_open_blocks == 0
            # Writing runs collectives, so skip it unless the barrier finds the other processes.
            if is_last_block and self._ranks.barrier(has_failed):
                self._model.overwrite(lambda fragment: backup[fragment].items())
            elif is_first_block and not is_last_block and self._ranks.barrier(has_failed):
                self._model.overwrite(lambda fragment: self._swap_with_backup(backup[fragment]))

    def _swap_with_backup(self, backup: Staging) -> Iterator[tuple[Slice, Tensor]]:
        """Yield the backed-up values, and replace them with the model's current values."""
        for slice_, memory in backup.items():
            earlier = memory.clone()
            memory.copy_(self._model.read(slice_))
            yield slice_, earlier
