"""Deals a site its share of the batches that the script's own loader would yield.

This finds the training loader, and reads its sampler (`passes.py`). `core/workload/dealing.py`
decides which of the batches the site takes.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import islice
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.utils.data import DataLoader

from atoll.core.job import Assignment, Job
from atoll.core.messages import RunProgress
from atoll.core.workload.dealing import Epochs, Hand, Slicer
from atoll.learner.data import reserve_for
from atoll.learner.dataloader import sampler_hook
from atoll.learner.dataloader.epochs import SeededEpochs
from atoll.learner.dataloader.loaders import inner_loader, length_of
from atoll.learner.dataloader.sampler_hook import (
    WatchedSampler,
    is_stream,
    num_prefetched,
    original_sampler,
    samplers_read,
)
from atoll.learner.runtime import LearnerRuntime

PREFETCHED_STEPS = 2
WHOLE_STEPS = 2
"""An unedited loop's first batches stay whole, to see later whether its slices are smaller."""


class Dealer:
    """Call `share` with the training loader, or `follow` for a loop that doesn't say which that is.
    Then call `stepped` after each step. The learner removes it when it closes.
    """

    def __init__(self, learner: LearnerRuntime, job: Job, assignment: Assignment) -> None:
        self._learner, self._job, self._assignment = learner, job, assignment
        self._hands = WeakKeyDictionary[DataLoader[Any], Hand]()
        self._main: DataLoader[Any] | None = None
        """The loader that the job is about. Any other gets an order of this site's own."""
        self._models: Sequence[nn.Module] = ()
        self._modes: list[bool] = []
        """Not every loop trains in `train()` mode. Its mode at the first step is the right one."""
        self._stepped_s = 0.0
        self._seed_index: int | None = None
        self._num_adopted = Counter[int]()
        """By length. Two loaders of one length need different orders."""
        self.num_prefetched = 0
        """How many batches the loop may have drawn before it was followed."""
        self.slicer = Slicer(job, self._heard)
        has_own_epochs = learner.terms.has_length or learner.terms.has_own_data
        self.epochs = Epochs(job, assignment, self._heard, has_own_epochs, learner.progress)
        self._undo = ExitStack()
        sampler_hook.install()
        sampler_hook.dealers[:] = [self]

    def _heard(self) -> RunProgress:
        return self._learner.heard

    @property
    def _is_following(self) -> bool:
        """Whether `follow` was called, so that the dealer has to find the training loaders."""
        return bool(self._models)

    @property
    def turn(self) -> int:
        """The pass of the latest lease."""
        hand = None if self._main is None else self._hands.get(self._main)
        return hand.turn if hand else 0

    def share(self, loader: DataLoader[Any]) -> None:
        """Deal this loader's batches from now on, in place of any earlier one's."""
        self._main = loader = inner_loader(loader)
        self.slicer.num_prefetched = num_prefetched(loader)
        if self._seed_index is None:
            self._seed_index = self._choose_seed_index(original_sampler(loader))
        self._adopt(loader)

    def follow(self, models: Sequence[nn.Module], loader: DataLoader[Any] | None) -> None:
        """Deal whichever loaders the loop reads between two steps, beginning with `loader`."""
        self._models, self._modes = models, [model.training for model in models]
        read = samplers_read()
        indexed = [watched for watched in read if not is_stream(watched.loader)]
        ahead = [num_prefetched(watched.loader) for watched in read]
        self.num_prefetched = 1 + max(ahead, default=0)  # accelerate holds one more
        self.slicer.num_whole_steps = WHOLE_STEPS
        self._seed_index = self._choose_seed_index(indexed[-1].original if indexed else ())
        # With several processes, only the first may have a loader. Then nothing is divided.
        if all(self._learner.exchange(loader is not None)) and not is_stream(loader):
            self.share(cast(DataLoader[Any], loader))

    def stepped(self) -> None:
        """A loop may read several loaders, or make a new one for each epoch or shard."""
        since_s, self._stepped_s = self._stepped_s, time.monotonic()
        self.epochs.stepped(self._learner.progress)
        if self._is_following:
            self._adopt_new_loaders(since_s)

    def _adopt_new_loaders(self, since_s: float) -> None:
        """Adopt the loaders that the loop has begun to read since `since_s`. A loop may read
        several at once, or create a new loader for each epoch or shard.
        """
        active = [
            watched.loader
            for watched in samplers_read(since_s)
            if not (is_stream(watched.loader) or watched.is_exhausted)
        ]
        new = [loader for loader in active if not self.knows(loader)]
        is_main_active = any(loader is self._main for loader in active)
        if self._main is not None and not is_main_active and len(new) == 1:
            self._main = new[0]  # it has replaced the main loader
        for loader in new:
            self._adopt(loader)

    def remove(self) -> None:
        """The script may use its loader again."""
        sampler_hook.dealers[:] = [dealer for dealer in sampler_hook.dealers if dealer is not self]
        self._undo.close()

    # ------------------------------------------------------------ for the hook

    def knows(self, loader: DataLoader[Any]) -> bool:
        """See `DealerProtocol`."""
        return loader in self._hands

    def trains_on(self, watched: WatchedSampler) -> bool:
        """See `DealerProtocol`."""
        is_in_training_mode = [model.training for model in self._models] == self._modes
        if not (torch.is_grad_enabled() and is_in_training_mode):
            return False
        loader, main = watched.loader, self._main
        has_main_dataset = main is not None and loader.dataset is main.dataset
        if self._is_following and has_main_dataset and not self.knows(loader):
            self.share(loader)  # a new loader for another epoch
        return self.knows(loader)

    def batches(self, watched: WatchedSampler, first: int) -> Iterator[Any]:
        """See `DealerProtocol`."""
        hand = self._hands[watched.loader]
        if hand.leases is not None:
            return hand.leased_epoch(first, self.epochs)
        return self.slicer.epoch(hand, first) if hand.is_sliced else hand.own_pass(first)

    def _adopt(self, loader: DataLoader[Any]) -> None:
        learner, job, length = self._learner, self._job, length_of(loader)
        batch_samples = replace(job.data, num_batches=length).rows_in_batch(job.replicas)
        self._num_adopted[length] += 1
        reading = self._assignment.reading if loader is self._main else "own"
        leases = None
        if reading == "leased" and length_of(loader.dataset) == job.data.num_rows:
            self._limit_prefetching(loader)
            reserve = reserve_for(loader, math.ceil(batch_samples), self._assignment.accumulation)
            leases = learner.shared_rows(job.data.num_rows, reserve)
        sampler, rank = original_sampler(loader), self._seed_index or 0
        seat = 0 if learner.terms.has_own_data else learner.heard.seat
        self._hands[loader] = Hand(
            common=SeededEpochs(sampler, f"{learner.run_seed}/{rank}"),
            own=SeededEpochs(sampler, f"{learner.data_seed}/{rank}/{self._num_adopted[length]}"),
            num_batches=length_of(sampler),
            batch_rows=batch_samples,
            start=seat * length // learner.terms.protocol.M % max(1, length),
            leases=leases if leases is not None and leases.num_ahead else None,
            is_sliced=reading == "sliced",
        )

    def _limit_prefetching(self, loader: DataLoader[Any]) -> None:
        """A prefetched batch is leased, and nobody reads it if the run ends first. axolotl draws
        256 ahead, which may be a whole epoch.
        """
        own = loader.prefetch_factor
        if own is not None:
            needed = math.ceil(
                PREFETCHED_STEPS * self._assignment.accumulation / loader.num_workers
            )
            loader.prefetch_factor = min(own, max(2, needed))  # torch's default is 2
            self._undo.callback(setattr, loader, "prefetch_factor", own)

    def _choose_seed_index(self, sampler: Any) -> int:
        """A site's processes need the same seed if the sampler gives each its own part. But some
        scripts rely on different seeds instead. So keep apart those that only a seed sets apart.
        """
        learner = self._learner
        if learner.data_group.num_groups == 1:
            return 0
        with_run_seed = repr(list(SeededEpochs(sampler, str(learner.run_seed)).between(0, 0, 2)))
        with_own_seed = repr(list(islice(sampler, 2)))
        of_all = learner.exchange([with_run_seed, with_own_seed])
        # Among the processes that would get the same batches from the run's seed, each takes the
        # index of the first one that also gets the same batches from the script's seed.
        colliding = [own for common, own in of_all if common == with_run_seed]
        return colliding.index(with_own_seed)
