"""Chooses the batches that a site's training loader yields, so that the sites divide the dataset.

`Site` creates one `Dealer`, and the hook in `sampler_hook.py` asks it for batches. The dealer keeps
track of which loaders are for training, and runs their samplers with seeds that all sites share
(`epochs.py`). `core/workload/dealing.py` then selects this site's batches, in one of three ways:

    leased   whole batches, from ranges of samples (leases) that the syncer hands out
    sliced   this site's slice of every batch
    own      every batch, shuffled with a seed of this site's own

An *unedited loop* is a script without any call to Atoll, so the dealer has to find its training
loaders. To *adopt* a loader is to begin providing its batches. Only the *main* loader is leased or
sliced, and any other is read in the site's own order. An unedited loop's loader is adopted:

    at the first step   as the main loader, if it is passed to `follow`
    at its next batch   as the new main loader, if it has the main loader's dataset (`trains_on`)
    after a step        if the loop has read from it (`_adopt_new_loaders`). It becomes the main
                        loader if that is no longer read, and no other loader is new

A *stream* (a loader of an `IterableDataset`) has no sampler to replace, so it is left alone.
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
from atoll.core.workload.dealing import LoaderState
from atoll.core.workload.epoch_ends import Epochs
from atoll.core.workload.slicer import Slicer
from atoll.learner.data import SharedSamples, reserve_for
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
"""With leases, a loader's prefetching is limited to about this many steps."""
WHOLE_STEPS = 2
"""An unedited loop's first steps get whole batches, so that Atoll can check later whether slicing
makes the model's inputs smaller."""


class Dealer:
    """Provides a site's training batches.

    Call `set_main_loader` with the training loader, or `follow` for an unedited loop. Then call
    `stepped` after each step. The learner calls `remove` when it closes.

    `job` describes the site's dataset and batches, and `assignment` says how the site is to read
    them in this run. `learner.terms` are the run's settings.
    """

    def __init__(self, learner: LearnerRuntime, job: Job, assignment: Assignment) -> None:
        self._learner, self._job, self._assignment = learner, job, assignment
        self._states = WeakKeyDictionary[DataLoader[Any], LoaderState]()
        """The state of each loader whose batches the dealer provides."""
        self._main_loader: DataLoader[Any] | None = None
        """The loader that the job describes. Others are only shuffled with this site's seed."""
        self._models: Sequence[nn.Module] = ()
        """The models of an unedited loop, from `follow`; otherwise empty."""
        self._training_flags: list[bool] = []
        """The models' `training` flags at the first step. A batch is only for training if the flags
        are the same, which also covers loops that train in `eval()` mode."""
        self._last_step_at_s = 0.0
        """When the last step ended."""
        self._seed_index: int | None = None
        """Part of the samplers' seeds: 0, unless the site's processes need different seeds to get
        different batches. None until the first training loader is known."""
        self._num_adopted = Counter[int]()
        """How many loaders of each length were adopted, so that each gets a different seed."""
        self.num_drawn_early = 0
        """How many batches the loop may have drawn before `follow` was called."""
        self.slicer = Slicer(job, self._run_progress)
        """Cuts this site's slice out of each batch, for a "sliced" loader."""
        # The sites share no epochs if the run file sets the length, or gives each its own data.
        has_own_epochs = learner.terms.has_length or learner.terms.has_own_data
        self.epochs = Epochs(job, assignment, self._run_progress, has_own_epochs, learner.progress)
        """Decides where this site's epochs end, so that they can follow the whole run's."""
        self._undo = ExitStack()
        """Restores the loaders' `prefetch_factor`."""
        sampler_hook.install()
        sampler_hook.set_dealer(self)

    def _run_progress(self) -> RunProgress:
        """The syncer's latest message to this site."""
        return self._learner.run_progress

    @property
    def _is_following(self) -> bool:
        """Whether `follow` was called, so that the dealer has to find the training loaders."""
        return bool(self._models)

    @property
    def epoch(self) -> int:
        """The epoch that the main loader's latest lease belongs to."""
        state = None if self._main_loader is None else self._states.get(self._main_loader)
        return state.epoch if state else 0

    def set_main_loader(self, loader: DataLoader[Any]) -> None:
        """Make this the main training loader, and provide its batches from now on."""
        self._main_loader = loader = inner_loader(loader)  # without accelerate's wrapper
        self.slicer.num_prefetched = num_prefetched(loader)
        if self._seed_index is None:
            self._seed_index = self._choose_seed_index(original_sampler(loader))
        self._adopt(loader)

    def follow(self, models: Sequence[nn.Module], loader: DataLoader[Any] | None) -> None:
        """Provide the batches of any loader that the loop reads while it trains these models,
        beginning with `loader`.
        """
        self._models, self._training_flags = models, [model.training for model in models]
        in_use = samplers_read()  # those that the loop has drawn from so far
        map_style = [watched for watched in in_use if not is_stream(watched.loader)]
        ahead = [num_prefetched(watched.loader) for watched in in_use]
        self.num_drawn_early = 1 + max(ahead, default=0)  # accelerate holds one more
        self.slicer.num_whole_steps = WHOLE_STEPS
        self._seed_index = self._choose_seed_index(map_style[-1].original if map_style else ())
        # With several processes, only the first may have a loader. Then nothing is divided.
        do_all_have_loaders = all(self._learner.exchange(loader is not None))  # an all-gather
        if do_all_have_loaders and not is_stream(loader):
            self.set_main_loader(cast(DataLoader[Any], loader))

    def stepped(self) -> None:
        """Call this after each step."""
        since_s, self._last_step_at_s = self._last_step_at_s, time.monotonic()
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
        new = [loader for loader in active if not self.has_adopted(loader)]
        is_main_active = any(loader is self._main_loader for loader in active)
        if self._main_loader is not None and not is_main_active and len(new) == 1:
            self._main_loader = new[0]  # it has replaced the main loader
        for loader in new:
            self._adopt(loader)

    def remove(self) -> None:
        """Give the loaders their original behaviour back."""
        sampler_hook.remove_dealer(self)
        self._undo.close()

    # ------------------------------------------------------------ for the hook

    def has_adopted(self, loader: DataLoader[Any]) -> bool:
        """Whether the dealer provides this loader's training batches."""
        return loader in self._states

    def trains_on(self, watched: WatchedSampler) -> bool:
        """Whether the batch that this sampler is about to yield is for training."""
        is_in_training_mode = [model.training for model in self._models] == self._training_flags
        if not (torch.is_grad_enabled() and is_in_training_mode):
            return False
        loader, main = watched.loader, self._main_loader
        has_main_dataset = main is not None and loader.dataset is main.dataset
        if self._is_following and has_main_dataset and not self.has_adopted(loader):
            self.set_main_loader(loader)  # a new loader for another epoch
        return self.has_adopted(loader)

    def batches(self, watched: WatchedSampler, num_drawn: int) -> Iterator[Any]:
        """This site's remaining batches of an epoch, of which `num_drawn` have been drawn."""
        state = self._states[watched.loader]
        if state.leases is not None:
            return state.leased_epoch(num_drawn, self.epochs)
        if state.is_sliced:
            return self.slicer.epoch(state, num_drawn)
        return state.own_epoch(num_drawn)

    # ------------------------------------------------------------ adopting a loader

    def _adopt(self, loader: DataLoader[Any]) -> None:
        """Begin to provide a loader's batches, and request leases for them if the run has any."""
        learner, job, length = self._learner, self._job, length_of(loader)
        # The samples that one of this loader's batches uses up, in all of the site's processes.
        batch_samples = replace(job.data, num_batches=length).samples_in_batch(job.replicas)
        self._num_adopted[length] += 1
        reading = self._assignment.reading if loader is self._main_loader else "own"
        leases = self._request_leases(loader, batch_samples) if reading == "leased" else None
        sampler = original_sampler(loader)
        seed_index = self._seed_index or 0
        # In its own order, site number k (its seat) begins k/num_sites of the way into each epoch.
        seat = 0 if learner.terms.has_own_data else learner.run_progress.seat
        num_sites = learner.terms.protocol.M
        start = (seat * length // num_sites) % max(1, length)
        self._states[loader] = LoaderState(
            # Two orders of the batches: the one that all sites share, and this site's own.
            common=SeededEpochs(sampler, f"{learner.run_seed}/{seed_index}"),
            own=SeededEpochs(
                sampler, f"{learner.data_seed}/{seed_index}/{self._num_adopted[length]}"
            ),
            num_batches=length_of(sampler),
            batch_samples=batch_samples,
            start=start,
            leases=leases,
            is_sliced=reading == "sliced",
        )

    def _request_leases(
        self, loader: DataLoader[Any], batch_samples: float
    ) -> SharedSamples | None:
        """The source of a loader's leases; None if it can't have any."""
        num_samples = self._job.data.num_rows
        # Leases are positions in the job's dataset, so they don't fit one of another size.
        if length_of(loader.dataset) != num_samples:
            return None
        self._limit_prefetching(loader)
        # How many samples to lease in advance, so that the loader never runs out.
        reserve = reserve_for(loader, math.ceil(batch_samples), self._assignment.accumulation)
        leases = self._learner.shared_samples(num_samples, reserve)
        return leases if leases.is_leased else None  # the run may not lease out this dataset

    def _limit_prefetching(self, loader: DataLoader[Any]) -> None:
        """Lower the loader's `prefetch_factor`. A prefetched batch is already leased to this site,
        so no site trains on it if the run ends first. axolotl prefetches 256 batches, which may be
        a whole epoch.
        """
        original = loader.prefetch_factor
        if original is not None:  # it is None without workers
            needed = math.ceil(
                PREFETCHED_STEPS * self._assignment.accumulation / loader.num_workers
            )
            loader.prefetch_factor = min(original, max(2, needed))  # torch's default is 2
            self._undo.callback(setattr, loader, "prefetch_factor", original)

    def _choose_seed_index(self, sampler: Any) -> int:
        """A number to add to this process's sampler seed. All processes call this together.

        With a `DistributedSampler`, all of a site's processes need the same seed, so all get 0. But
        some scripts use a plain sampler, and rely on a different seed in each process to get
        different batches. Those processes get different numbers.
        """
        learner = self._learner
        if learner.data_group.num_groups == 1:  # all of the site's processes read the same batches
            return 0
        # Compare the sampler's first two batches, drawn with the run's seed and with the script's.
        seeded = SeededEpochs(sampler, str(learner.run_seed))
        with_run_seed = repr(list(seeded.between(epoch=0, first=0, stop=2)))
        with_own_seed = repr(list(islice(sampler, 2)))
        of_all_processes = learner.exchange([with_run_seed, with_own_seed])  # an all-gather
        # Among the processes that would get the same batches from the run's seed, each takes the
        # index of the first one that also gets the same batches from the script's seed.
        # A `DistributedSampler` gives each process other batches, so there the index is always 0.
        colliding = [own for common, own in of_all_processes if common == with_run_seed]
        return colliding.index(with_own_seed)
