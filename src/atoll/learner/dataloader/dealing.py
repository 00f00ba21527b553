"""Chooses the batches that a site's training loaders yield, so that the sites divide the data.

`Site` creates one `Dealer`, and the watched iterators (`sources.py`) ask it for batches. The dealer
keeps track of which of them are for training, and runs their samplers with seeds that all sites
share (`epochs.py`). `core/workload/` then selects this site's batches, in one of four ways:

    leased        whole batches, from ranges of samples (leases) that the syncer hands out
    sliced        this site's slice of every batch
    interleaved   whole batches, in turn with the other sites
    own           every batch, in an order that belongs to this site's seat

A `Feed` is one input of every step, such as the labelled images. Most loops have one. A feed keeps
its role when the loop creates a new iterator or a new loader for it. Only feeds are divided.

An *unedited loop* is a script without any call to Atoll, so the dealer has to find its feeds:

    the loop reads a loader                    that loader is
    in each of its first two steps             a feed (`follow`, `_drop_idle_feeds`)
    with the dataset of a feed                 that feed's, from its first batch (`trains_on`)
    instead of a feed, as for the next shard   that feed's, after one step (`_adopt_new_sources`)
    only now and then                          read whole, in the site's own order
    without gradients, or in `eval()` mode     left alone
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import islice
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.utils.data import DataLoader

from atoll.core.job import Assignment, Job
from atoll.core.messages import RunProgress
from atoll.core.received import MOST_STREAMS, StreamWindow
from atoll.core.workload.dealing import LoaderState, Order, Rotated
from atoll.core.workload.epoch_ends import Epochs
from atoll.core.workload.slicer import Slicer
from atoll.core.workload.stream_epoch import StreamEpoch
from atoll.learner.data import SharedSamples
from atoll.learner.dataloader import sampler_hook
from atoll.learner.dataloader.epochs import SeededEpochs
from atoll.learner.dataloader.fetching import BatchRequest
from atoll.learner.dataloader.loaders import inner_loader, length_of
from atoll.learner.dataloader.sampler_hook import original_sampler
from atoll.learner.dataloader.sketching import WindowSketches
from atoll.learner.dataloader.sources import Source, is_stream, num_prefetched, sources_read
from atoll.learner.runtime import LearnerRuntime

PREFETCHED_STEPS = 2
"""With leases, a loader's prefetching is limited to about this many steps."""
WHOLE_STEPS = 2
"""An unedited loop's first steps get whole batches, so that Atoll can check later whether slicing
makes the model's inputs smaller."""


@dataclass(eq=False)
class Feed:
    """One input of the loop's steps, over all epochs."""

    data: object
    """The `Source.data` of its iterators."""
    order: int = 0
    """Selects the seed of its sampler. Paired feeds have the same, so they shuffle alike."""
    loader: DataLoader[Any] | None = None
    state: LoaderState | None = None
    """What has been drawn from `loader`; None for a stream."""
    stream_epoch: StreamEpoch | None = None
    """For a stream: its current iterator's."""
    windows: WindowSketches = field(default_factory=WindowSketches)
    is_verified: bool = True
    """False once the loop has left an epoch early. Sites then number their batches differently."""
    epoch: int = -1
    """The epoch that its current iterator reads."""
    began_at_step: int = -1
    """The loop's steps when that epoch began. A trainer that has only peeked begins it again."""
    began_at_s: float = 0.0
    """When its current iterator began."""
    num_taken: int = 0
    """The batches that the loop has taken from it since its last step."""


@dataclass(frozen=True)
class _Iteration:
    """How an iterator continues its feed."""

    feed: Feed
    num_begun: int
    """The source's count of its epochs. With persistent workers, it has more than one."""
    first_batch: int
    """The loop's own number for the iterator's first batch, counted over all epochs."""
    num_undealt: int
    """How many of its batches stay as the script draws them."""


class Dealer:
    """Provides a site's training batches.

    Call `set_main_loader` with the training loader, or `follow` for an unedited loop. Then call
    `count_batches` and `stepped` after each step. The learner calls `remove` when it closes.

    `job` describes the site's dataset and batches, and `assignment` says how the site is to read
    them in this run. `learner.terms` are the run's settings.
    """

    def __init__(self, learner: LearnerRuntime, job: Job, assignment: Assignment) -> None:
        self._learner, self._job, self._assignment = learner, job, assignment
        self._feeds: list[Feed] = []
        self._iterations = WeakKeyDictionary[Source, _Iteration]()
        self._others = WeakKeyDictionary[DataLoader[Any], LoaderState]()
        """The training loaders that aren't feeds."""
        self._by_start: dict[tuple[int, str], LoaderState] = {}
        """Those that a trainer has shared since its last step, by their length and first batch.
        Loaders that agree in both are paired, so they get the same order."""
        self._models: Sequence[nn.Module] = ()
        """The models of an unedited loop, from `follow`; otherwise empty."""
        self._training_flags: list[bool] = []
        """The models' `training` flags at the first step. A batch is only for training if the flags
        are the same, which also covers loops that train in `eval()` mode."""
        self._last_step_at_s = 0.0
        """When the last step ended."""
        self._num_steps = 0
        self._seed_index: int | None = None
        """Part of the samplers' seeds: 0, unless the site's processes need different seeds to get
        different batches. None until the first training loader is known."""
        self._num_adopted = Counter[int]()
        """How many loaders of each length were adopted."""
        self.num_drawn_early = 0
        """How many batches the loop may have drawn before `follow` was called."""
        self.slicer = Slicer(job, assignment, self._run_progress, learner.terms.protocol.M)
        """Picks this site's slices or turns."""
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
    def _is_training(self) -> bool:
        """Whether a batch that is drawn now is for training."""
        flags = [model.training for model in self._models]
        return torch.is_grad_enabled() and flags == self._training_flags

    @property
    def epoch(self) -> int:
        """The epoch that the latest lease belongs to."""
        return max((feed.state.epoch for feed in self._feeds if feed.state), default=0)

    @property
    def stream_windows(self) -> tuple[StreamWindow, ...]:
        """The latest sketch of each stream, for the syncer to compare with other sites'."""
        latest = enumerate(feed.windows.latest for feed in self._feeds[:MOST_STREAMS])
        return tuple(StreamWindow(number, *window) for number, window in latest if window)

    def set_main_loader(self, loader: DataLoader[Any]) -> None:
        """Make this the training loader, and provide its batches from now on."""
        loader = inner_loader(loader)  # without accelerate's wrapper
        if self._seed_index is None:
            self._seed_index = self._choose_seed_index(original_sampler(loader))
        if self._assignment.reading == "own":  # then the trainer may have several loaders at once
            start = length_of(loader), repr(list(islice(original_sampler(loader), 1)))
            if start not in self._by_start:
                self._by_start[start] = self._new_state(loader, feed=None)
            self._others[loader] = replace(self._by_start[start])
            return
        self._feeds = self._feeds or [Feed(loader.dataset)]
        self._give_loader(self._feeds[0], loader)

    def follow(self, models: Sequence[nn.Module], sources: Sequence[Source]) -> None:
        """Provide the batches of any loader that the loop reads while it trains these models,
        beginning with `sources`, which it is reading now.
        """
        self._models, self._training_flags = models, [model.training for model in models]
        ahead = [
            num_prefetched(source.loader) for source in sources_read() if source.loader is not None
        ]
        self.num_drawn_early = 1 + max(ahead, default=0)  # accelerate holds one more
        self.slicer.num_whole_steps = WHOLE_STEPS
        samplers = [
            original_sampler(source.loader)
            for source in sources
            if source.loader is not None and not source.is_stream
        ]
        self._seed_index = self._choose_seed_index(samplers[0] if samplers else ())
        # With several processes, only the first may have a loader. Then it can't get leases.
        do_all_have_loaders = all(self._learner.exchange(bool(sources)))  # an all-gather
        if samplers and not do_all_have_loaders:
            return
        first_indices = [source.first_indices for source in sources]
        self._feeds = [
            Feed(source.data, first_indices.index(source.first_indices), windows=source.windows)
            for source in sources
        ]
        self._take_over(sources, self._feeds, first_batch=0)
        for source, feed in zip(sources, self._feeds, strict=True):
            feed.num_taken = source.num_taken

    def stepped(self) -> None:
        """Call this after the learner has been told of a step."""
        self.epochs.stepped(self._learner.progress)

    def count_batches(self) -> None:
        """Call this after each step, before the learner is told. It updates the `slicer`."""
        since_s, self._last_step_at_s = self._last_step_at_s, time.monotonic()
        self._num_steps += 1
        self._by_start.clear()
        if self._is_following and self._num_steps == WHOLE_STEPS:
            self._drop_idle_feeds()
        elif self._is_following and self._num_steps > WHOLE_STEPS:
            self._adopt_new_sources(since_s)
        # `zip` may have taken one more batch from its first loader than the loop has trained on.
        counts = [feed.num_taken for feed in self._feeds if feed.num_taken]
        self.slicer.stepped(min(counts, default=0))
        for feed in self._feeds:
            feed.num_taken = 0

    def remove(self) -> None:
        """Give the loaders their original behaviour back."""
        sampler_hook.remove_dealer(self)
        self._undo.close()

    # ------------------------------------------------------------ finding the feeds

    def _drop_idle_feeds(self) -> None:
        """Forget the loaders that were only read once, such as for a fixed validation batch."""
        self._feeds = [feed for feed in self._feeds if feed.num_taken] or self._feeds
        for source, iteration in list(self._iterations.items()):
            if iteration.feed not in self._feeds:
                del self._iterations[source]
                source.epoch = None

    def _adopt_new_sources(self, since_s: float) -> None:
        """Adopt the loaders that the loop has begun to read since `since_s`."""
        active = [source for source in sources_read(since_s) if not source.is_exhausted]
        in_use = [self._iterations[source].feed for source in active if source in self._iterations]
        idle = [feed for feed in self._feeds if feed not in in_use]
        new = [
            source
            for source in active
            if source not in self._iterations
            if source.loader is None or source.loader not in self._others
        ]
        if new and len(new) == len(idle):
            for source, feed in zip(new, idle, strict=True):
                feed.num_taken += source.num_taken
            self._take_over(new, idle, self._next_batch() - min(each.num_taken for each in new))
            return
        for source in new:
            if source.loader is not None and not source.is_stream:
                self._others[source.loader] = self._new_state(source.loader, feed=None)

    def _take_over(
        self, sources: Sequence[Source], feeds: Sequence[Feed], first_batch: int
    ) -> None:
        """Let iterators that the loop reads together continue these feeds. All change over at the
        same batch, which none of them has drawn yet, so that paired batches stay paired.
        """
        num_undealt = max((source.num_drawn for source in sources), default=0)
        for source, feed in zip(sources, feeds, strict=True):
            self._iterations[source] = _Iteration(feed, source.num_begun, first_batch, num_undealt)
            feed.began_at_s = time.monotonic()
            if source.is_stream:
                self._give_stream(feed, source, first_batch, num_undealt)
            elif source.loader is not None and source.loader is not feed.loader:
                self._give_loader(feed, source.loader)

    def _give_stream(self, feed: Feed, source: Source, first_batch: int, num_whole: int) -> None:
        if feed.stream_epoch is not None:
            feed.is_verified &= feed.stream_epoch.has_ended
            if all(other.state is None for other in self._feeds):  # a sampler wouldn't follow
                self.slicer.align_turns(first_batch)
        if feed.is_verified:
            source.windows = feed.windows
        feed.data, feed.loader, feed.state = source.data, source.loader, None
        feed.stream_epoch = StreamEpoch(self.slicer, first_batch, source.num_taken, num_whole)
        source.epoch = feed.stream_epoch

    def _next_batch(self) -> int:
        """The loop's own number for its next batch."""
        return self.slicer.num_trained + min(feed.num_taken for feed in self._feeds)

    def _feed_of(self, source: Source) -> Feed | None:
        """The feed that a new iterator continues. If two would fit, they take turns."""
        fitting = [feed for feed in self._feeds if feed.loader is source.loader is not None]
        if not fitting and (self._is_following or source.loader is None):
            fitting = [feed for feed in self._feeds if feed.data is source.data]
        return min(fitting, key=lambda feed: feed.began_at_s, default=None)

    # ------------------------------------------------------------ for the sources

    def has_adopted(self, loader: DataLoader[Any]) -> bool:
        """Whether the dealer provides this loader's training batches."""
        return loader in self._others or any(feed.loader is loader for feed in self._feeds)

    def may_train_on(self, source: Source) -> bool:
        """Whether a source that is being created may turn out to be for training. A loop may only
        call `model.train()` after it has taken an epoch's first batch.
        """
        return self._is_training or (torch.is_grad_enabled() and bool(self._feed_of(source)))

    def trains_on(self, source: Source) -> bool:
        """Whether the dealer decides on the batch that this source is about to draw."""
        if source.epoch is not None:  # a stream that has been taken over
            return True
        if not self._is_training:
            return False
        if source.loader is None and not self._feeds:  # `atoll.share` in a loop that calls Atoll
            self._feeds, self.slicer.takes_turns = [Feed(source.data)], True
        iteration = self._iterations.get(source)
        if iteration is None or iteration.num_begun != source.num_begun:
            feed = iteration.feed if iteration else self._feed_of(source)
            if feed is None:
                return source.loader is not None and source.loader in self._others
            if feed.began_at_step == self._num_steps and not self._is_following:
                feed.num_taken = 0  # the trainer has only peeked
            self._take_over([source], [feed], self._next_batch() - source.num_taken)
        return source.num_drawn >= self._iterations[source].num_undealt

    def batches(self, source: Source) -> Iterator[Any]:
        """This site's remaining batches of the source's epoch, as lists of indices."""
        iteration = self._iterations.get(source)
        if iteration is None:
            assert source.loader is not None
            seat = self._run_progress().seat
            return self._others[source.loader].own_epoch(seat, source.num_drawn)
        feed = iteration.feed
        feed.epoch += feed.began_at_step != self._num_steps
        state, feed.began_at_step = feed.state, self._num_steps
        assert state is not None
        if state.leases is not None:
            return state.leased_epoch(source.num_drawn, self.epochs)
        return self.slicer.epoch(state, feed.epoch, iteration.first_batch, source.num_drawn)

    def request(self, source: Source) -> BatchRequest:
        """What to fetch as the next batch of a stream."""
        assert source.epoch is not None
        is_divided = self._assignment.reading == "sliced" or self.slicer.takes_turns
        run = self._run_progress()
        is_shared = is_divided and run.shares_data
        return BatchRequest(
            part=source.epoch.slice_ahead(source.num_drawn, source.num_requested),
            least_samples=self.slicer.least_samples,
            own_seed="" if is_shared else str(self._learner.seed_of_seat(run.seat)),
        )

    def delivered(self, source: Source, num_batches: int) -> None:
        """Note that the loop has taken batches from this source."""
        iteration = self._iterations.get(source)
        if iteration is not None and iteration.num_begun == source.num_begun:  # no evaluation
            iteration.feed.num_taken += num_batches

    # ------------------------------------------------------------ a loader with a sampler

    def _give_loader(self, feed: Feed, loader: DataLoader[Any]) -> None:
        assert not is_stream(loader)
        feed.data, feed.loader, feed.state = loader.dataset, loader, self._new_state(loader, feed)

    def _new_state(self, loader: DataLoader[Any], feed: Feed | None) -> LoaderState:
        """Prepare to provide a loader's batches, and request leases if the run has any for it."""
        learner, job, length = self._learner, self._job, length_of(loader)
        # The samples that one of this loader's batches uses up, in all of the site's processes.
        batch_samples = replace(job.data, num_batches=length).samples_in_batch(job.replicas)
        is_leased = feed is not None and self._assignment.reading == "leased"
        sampler, order = original_sampler(loader), feed.order if feed else None
        seed_index = f"{self._seed_index or 0}{f'/{order}' if order != 0 else ''}"
        common = SeededEpochs(sampler, f"{learner.run_seed}/{seed_index}")
        self._num_adopted[length] += 1
        # A feed continues its seat's order. Any other loader begins anew, so it needs a new seed.
        suffix = seed_index if feed else f"{seed_index}/{self._num_adopted[length]}"

        @cache
        def own_order(seat: int) -> Order:
            # The first loop may begin to share its batches, and then find that its data is its own.
            if feed and seat == 0 and self._assignment.reading in ("sliced", "interleaved"):
                return common
            seed, start = self._own_seed_and_start(length, seat, has_position=feed is not None)
            return Rotated(SeededEpochs(sampler, f"{seed}/{suffix}"), start, length_of(sampler))

        leases = self._request_leases(loader, batch_samples) if is_leased else None
        return LoaderState(common, own_order, length_of(sampler), batch_samples, leases)

    def _own_seed_and_start(
        self, num_batches: int, seat: int, has_position: bool
    ) -> tuple[int, int]:
        """The seed of a seat's own order of a loader, and the batch at which its epochs begin.

        Seat k begins k/M of the way into each epoch. A trainer with several loaders gets no leases,
        so its sites use one seed, and these starting points divide the data. With two sites and 100
        batches, of which 20 are trained, seat 1 begins at batch 60.
        """
        learner, job, num_sites = self._learner, self._job, self._learner.terms.protocol.M
        seed = learner.seed_of_seat(seat) if has_position else learner.data_seed
        if learner.terms.has_own_data:
            return seed, 0
        num_done = int(learner.progress * job.total_steps * job.accumulation)
        lacks_leases = job.data.order == "unknown" and job.total_steps and not self._is_following
        # After the first epoch, or in a further seat, it could begin where another site began.
        if lacks_leases and num_done < num_batches and seat < num_sites:
            return learner.run_seed, (seat * num_batches + num_done) // num_sites
        return seed, (seat * num_batches // num_sites) % max(1, num_batches)

    def _request_leases(
        self, loader: DataLoader[Any], batch_samples: float
    ) -> SharedSamples | None:
        """The source of a loader's leases; None if it can't have any."""
        num_samples = self._job.data.num_rows
        # Leases are positions in the job's dataset, so they don't fit one of another size.
        if length_of(loader.dataset) != num_samples:
            return None
        self._limit_prefetching(loader)
        step_samples = math.ceil(batch_samples * self._assignment.accumulation)
        prefetched = math.ceil(batch_samples * (1 + num_prefetched(loader)))
        leases = self._learner.shared_samples(num_samples, step_samples, prefetched)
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
        with_run_seed = repr(list(SeededEpochs(sampler, str(learner.run_seed)).between(0, 0, 2)))
        with_own_seed = repr(list(islice(sampler, 2)))
        of_all_processes = learner.exchange([with_run_seed, with_own_seed])  # an all-gather
        # Among the processes that would get the same batches from the run's seed, each takes the
        # index of the first one that also gets the same batches from the script's seed.
        # A `DistributedSampler` gives each process other batches, so there the index is always 0.
        colliding = [own for common, own in of_all_processes if common == with_run_seed]
        return colliding.index(with_own_seed)
