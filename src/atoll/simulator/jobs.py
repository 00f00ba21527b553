"""Simulates a whole training job with default settings, at its real size and speed.

`atoll plan` (`predict.py`) and `benchmarks/jobs.py` use this to find out how long a run and its
rounds take. There are no tensors, only their sizes. The syncer's and the learners' state machines
are the real ones, so their decisions about rounds, links and the end of the run show in the result.
No failures are injected.

A *round* is one merge of every fragment of the model, and the *sync interval* is its length in
steps. The syncer lengthens it for slow links, but doesn't wait for a site that is `too_slow`.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field, replace

from atoll.core.effects import Effect, Merge
from atoll.core.events import StopAsked, UploadArrived
from atoll.core.job import Data, Job
from atoll.core.learner.state import OVER
from atoll.core.method.links import SyncInterval
from atoll.core.plans import Plan
from atoll.core.scaling import FINE_TUNE, NEW_MODEL
from atoll.core.states import INITIAL, TRAINING
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.wire import body_sizes
from atoll.simulator.world import Conditions, World
from atoll.syncer.settings import settings_from
from atoll.tensors.settings import Codec
from atoll.tensors.sizes import coding_sizes, encoded_bytes

ENOUGH_STEPS, ENOUGH_ROUNDS = 600, 3
"""After this many steps of all sites together, and this many rounds, the sync interval has settled
and we can extrapolate.
"""
MAX_EVENTS = 80_000
"""The limit on the events that are simulated before extrapolating. They take about five seconds."""


@dataclass(frozen=True, slots=True)
class TrainingJob:
    """The job to simulate. Its length is `steps` steps of the largest batch, or else `tokens`."""

    params: int
    """The number of trainable parameters."""
    sites: tuple[SiteSpec, ...]
    step_tokens: dict[str, int] = field(hash=False)
    """The tokens in one optimizer step, by site name."""
    steps: int = 0
    tokens: int = 0
    is_new: bool = False
    """Whether the model starts from random weights. Otherwise the job is a fine-tune."""
    dtype: Codec = "bf16"
    """The format in which the initial weights are transferred."""
    merging_s: float = 0.0
    """How long the syncer needs to merge every fragment once."""
    storing_s: float = 0.0
    """How long the syncer needs to store all of version 0 (the initial weights)."""
    syncer_link: Link = field(default_factory=Link)


class Trainers(Payload):
    """Stands in for the training of sites that run the same config on the same data, each at its
    batch size. The simulator asks a `Payload` whatever a real learner would read from its loop.
    """

    def __init__(self, job: TrainingJob) -> None:
        super().__init__()
        self._job = job
        self.merged_steps: Counter[tuple[str, int]] = Counter()
        """How many steps have been merged, by site name and fragment number."""

    def plan(self, learner: str) -> Plan:
        """The plan of a site that has the job's length and the same data as all other sites."""
        job = Job(Data(self._job.step_tokens[learner], digest="same"), steps=self._job.steps)
        return Plan.of(job)

    def training(self, learner: str) -> str:
        """The kind of training: a new model or a fine-tune."""
        return NEW_MODEL if self._job.is_new else FINE_TUNE

    def step(self, learner: str) -> int:
        """Return the number of tokens in one step of this site."""
        return self._job.step_tokens[learner]

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        """Count the steps in a merge. Returns the digest of the new version."""
        for term in order.terms:
            self.merged_steps[term.learner, order.fragment] += term.pseudo_gradient.steps
        return super().merge(order, bodies)


class PlayedJob:
    """A simulation of a `TrainingJob`. Call `play` or `play_enough`, then read the results.

    `beat_s` is the least time between two heartbeats of a site. With a long one, slow steps take
    fewer events to simulate.
    """

    def __init__(self, job: TrainingJob, seed: int = 0, beat_s: float = 0.0) -> None:
        self.job = job
        self.trainers = Trainers(job)
        self.world = _make_world(job, self.trainers, seed, beat_s)
        self.start_s = 0.0
        """When the initial weights were saved, and all sites that aren't too slow were training."""
        self.skipped_s = 0.0
        """The time that `play_enough` has extrapolated instead of simulating it."""
        self.interval = SyncInterval()
        """The sync interval of the last typical round (see `_note_round`)."""
        self.tau = 1
        """In that round, the steps from the request for a fragment to its install at the sites."""
        self.world.recorders.append(self._note_round)

    def _note_round(
        self, node_name: str, now_s: float, event: object, effects: list[Effect]
    ) -> None:
        """Update `interval` and `tau` whenever a pseudo-gradient arrives at the syncer.

        The interval is temporarily different while a site's link hasn't been measured yet, or while
        the slowest link works off a backlog. Such an interval is only taken if there is no other.
        """
        if not isinstance(event, UploadArrived):
            return
        state = self.world.syncer.core.state
        slowest_link = state.interval.link
        has_backlog = slowest_link is not None and slowest_link.is_catching_up
        has_unmeasured_link = state.interval.is_awaiting
        has_earlier_interval = bool(self.interval.steps)
        if (has_unmeasured_link or has_backlog) and has_earlier_interval:
            return
        self.interval = state.interval
        open_round = state.fragments[event.pseudo_gradient.fragment].round
        if open_round is not None:
            self.tau = open_round.steps_to_install

    @property
    def took_s(self) -> float:
        """The run's duration, until every site that isn't too slow had the final model."""
        return self.world.clock.now_s + self.skipped_s

    def play(self) -> PlayedJob:
        """Simulate the whole job."""
        self._run_until_training(math.inf)
        self.world.run_until(self._is_over, math.inf)
        return self

    def play_enough(self) -> PlayedJob:
        """Simulate the beginning and the end of the job, and extrapolate the time between them.

        Once the sync interval has settled, the remaining tokens are divided by the sites' speed.
        The run is then stopped early, so that its last merges and downloads are simulated too.
        """
        world = self.world
        state = world.syncer.core.state
        self._run_until_training(MAX_EVENTS)
        world.run_until(self._has_seen_enough, math.inf)
        if not self._is_ending():
            tokens_per_s = sum(self._tokens_per_s(spec) for spec in self._counted_sites())
            tokens_left = state.workload.length.total(world.run) - state.workload.trained_work
            self.skipped_s = max(0.0, tokens_left) / tokens_per_s
            world.syncer.tell(StopAsked("the rest is extrapolated"))
        # The end of the run gets further events, so that it is simulated even after the limit.
        world.run_until(lambda: self._is_over() or world.counts.events > 2 * MAX_EVENTS, math.inf)
        return self

    def _has_seen_enough(self) -> bool:
        """Whether the rest can be extrapolated, or there is no point in simulating more."""
        world = self.world
        state = world.syncer.core.state
        if state.phase != TRAINING or world.counts.events > MAX_EVENTS:
            return True
        num_steps = sum(node.step for node in world.learners.values())
        merges_per_round = world.settings.P  # the number of fragments
        has_enough_rounds = state.tally.merges >= ENOUGH_ROUNDS * merges_per_round
        are_links_measured = not state.interval.is_awaiting
        return num_steps >= ENOUGH_STEPS and has_enough_rounds and are_links_measured

    def _run_until_training(self, max_events: float) -> None:
        """Simulate until all counted sites train, and set `start_s`. A short run may end first."""
        world = self.world
        state = world.syncer.core.state

        def has_begun() -> bool:
            phases = (world.learners[spec.name].core.state.phase for spec in self._counted_sites())
            is_training = state.phase != INITIAL and all(phase == TRAINING for phase in phases)
            return is_training or self._is_ending() or world.counts.events > max_events

        world.run_until(has_begun, math.inf)
        self.start_s = world.clock.now_s

    def _is_ending(self) -> bool:
        """Whether the syncer has begun to end the run, or has ended it."""
        return self.world.syncer.core.state.phase not in (INITIAL, TRAINING)

    def _counted_sites(self) -> list[SiteSpec]:
        """The sites that rounds wait for: all except those whose link is too slow."""
        too_slow = self.world.syncer.core.state.interval.too_slow
        return [spec for spec in self.job.sites if spec.name not in too_slow]

    def _tokens_per_s(self, spec: SiteSpec) -> float:
        """A site's throughput in tokens per second, including its pauses."""
        pause_per_step_s = sum(pause_s / every_steps for every_steps, pause_s in spec.pauses)
        return self.job.step_tokens[spec.name] / (spec.step_s + pause_per_step_s)

    def _is_over(self) -> bool:
        """Whether the run is over at all counted sites, ignoring those that never took a step."""
        if not self._is_ending():
            return False
        nodes = (self.world.learners[spec.name] for spec in self._counted_sites())
        return all(node.core.state.phase == OVER or not node.step for node in nodes)


def _make_world(job: TrainingJob, payload: Payload, seed: int, beat_s: float) -> World:
    """Build a world with the default settings for a model of this size, in equal fragments."""
    num_sites = len(job.sites)
    defaults = settings_from({"run": {"run": "job"}, "protocol": {"M": num_sites}})
    protocol = defaults.protocol.for_model(job.params)
    # With rarer heartbeats, the syncer also has to tolerate a longer silence.
    slowdown = max(1.0, beat_s / protocol.beat_s)
    protocol = replace(
        protocol, beat_s=slowdown * protocol.beat_s, silence_s=slowdown * protocol.silence_s
    )
    num_fragments = protocol.P
    fragment_sizes = (math.ceil(job.params / num_fragments),) * num_fragments
    up_codec = defaults.uplink
    down_codec = defaults.merge.downlink_codec
    run = replace(
        defaults.run,
        layout="layout",  # stands in for the digest of the model's layout
        budget_tokens=job.tokens,
        fragment_sizes=fragment_sizes,
        up_bytes=encoded_bytes(up_codec, job.params),
        down_bytes=encoded_bytes(down_codec, job.params),
        coding_sizes=coding_sizes(lambda codec: encoded_bytes(codec, job.params)),
    )
    conditions = Conditions(
        seed,
        sizes=body_sizes(fragment_sizes, up_codec, down_codec, initial=job.dtype),
        check=False,
        is_new_model=job.is_new,
        busy_s=job.merging_s / num_fragments,
        syncer_link=job.syncer_link,
        storing_s=job.storing_s / num_fragments,
    )
    return World(protocol, run, list(job.sites), conditions, payload)
