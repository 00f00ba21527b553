"""Plays a whole training job with default settings, at its real size and speed.

`atoll plan` and `benchmarks/jobs.py` are built on this. The cores are the real ones, so whatever
they decide about rounds, links and the end of a run shows in the result. Nothing fails here.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field, replace

from atoll.core.effects import Effect, Merge
from atoll.core.events import Arrived, StopAsked
from atoll.core.job import Data, Job
from atoll.core.learner.state import OVER
from atoll.core.method.sync_interval import SyncInterval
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
"""After this many, a run has found its sync interval, and the rest can be extrapolated."""
MOST_EVENTS = 80_000
"""They take about five seconds."""


@dataclass(frozen=True, slots=True)
class TrainingJob:
    """A run's length is `steps` of the largest batch, or else `tokens`."""

    params: int
    """How many are trained."""
    sites: tuple[SiteSpec, ...]
    step_tokens: dict[str, int] = field(hash=False)
    """For each island."""
    steps: int = 0
    tokens: int = 0
    is_new: bool = False
    dtype: Codec = "bf16"
    merging_s: float = 0.0
    """How long the syncer needs to merge every fragment once."""
    storing_s: float = 0.0
    """How long it needs to store all of version 0."""
    syncer_link: Link = field(default_factory=Link)


class Trainers(Payload):
    """Sites that run the same config on the same data, each with its own batch."""

    def __init__(self, job: TrainingJob) -> None:
        super().__init__()
        self._job = job
        self.merged_steps: Counter[tuple[str, int]] = Counter()
        """By site and fragment."""

    def plan(self, learner: str) -> Plan:
        """See `Payload`."""
        job = Job(Data(self._job.step_tokens[learner], digest="same"), steps=self._job.steps)
        return Plan.of(job)

    def training(self, learner: str) -> str:
        """See `Payload`."""
        return NEW_MODEL if self._job.is_new else FINE_TUNE

    def step(self, learner: str) -> int:
        """See `Payload`."""
        return self._job.step_tokens[learner]

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        """See `Payload`."""
        for term in order.terms:
            self.merged_steps[term.learner, order.fragment] += term.pseudo_gradient.steps
        return super().merge(order, bodies)


class PlayedJob:
    """Call `play`, or `play_enough`. With `beat_s`, slow steps take fewer events to simulate."""

    def __init__(self, job: TrainingJob, seed: int = 0, beat_s: float = 0.0) -> None:
        self.job, self.trainers = job, Trainers(job)
        tables = {"run": {"run": "job"}, "protocol": {"M": len(job.sites)}}
        usual = settings_from(tables)
        protocol = usual.protocol.for_model(job.params)
        slower = max(1.0, beat_s / protocol.beat_s)
        protocol = replace(
            protocol, beat_s=slower * protocol.beat_s, silence_s=slower * protocol.silence_s
        )
        sizes = (math.ceil(job.params / protocol.P),) * protocol.P
        up, down = usual.uplink, usual.merge.downlink_codec
        run = replace(
            usual.run,
            layout="layout",
            budget_tokens=job.tokens,
            fragment_sizes=sizes,
            up_bytes=encoded_bytes(up, job.params),
            down_bytes=encoded_bytes(down, job.params),
            coding_sizes=coding_sizes(lambda codec: encoded_bytes(codec, job.params)),
        )
        conditions = Conditions(
            seed,
            sizes=body_sizes(sizes, up, down, job.dtype),
            check=False,
            is_new_model=job.is_new,
            busy_s=job.merging_s / protocol.P,
            syncer_link=job.syncer_link,
            storing_s=job.storing_s / protocol.P,
        )
        self.world = World(protocol, run, list(job.sites), conditions, self.trainers)
        self.start_s = 0.0
        """When version 0 was saved, and every site that wasn't too slow had begun to train."""
        self.skipped_s = 0.0
        """The time that `play_enough` has extrapolated."""
        self.interval, self.tau = SyncInterval(), 1
        """Those of the last round in which no site was missing or catching up."""
        self.world.recorders.append(self._note_round)

    def _note_round(self, party: str, now_s: float, event: object, effects: list[Effect]) -> None:
        if not isinstance(event, Arrived):
            return
        state = self.world.syncer.core.state
        round, link = state.fragments[event.pseudo_gradient.fragment].round, state.interval.link
        is_passing = state.interval.is_awaiting or (link is not None and link.is_catching_up)
        if not (is_passing and self.interval.steps):
            self.interval, self.tau = state.interval, round.tau if round else self.tau

    @property
    def took_s(self) -> float:
        """Until the last site that counts had the final model."""
        return self.world.clock.now_s + self.skipped_s

    def play(self) -> PlayedJob:
        """Play the job to its end."""
        self._begin(math.inf)
        self.world.run_until(self._is_over, math.inf)
        return self

    def play_enough(self) -> PlayedJob:
        """Play the beginning and the end, and extrapolate what lies between them."""
        world, state = self.world, self.world.syncer.core.state
        self._begin(MOST_EVENTS)

        def has_seen_enough() -> bool:
            if state.phase != TRAINING or world.counts.events > MOST_EVENTS:
                return True
            num_steps = sum(node.step for node in world.learners.values())
            has_rounds = state.tally.merges >= ENOUGH_ROUNDS * world.settings.P
            return num_steps >= ENOUGH_STEPS and has_rounds and not state.interval.is_awaiting

        world.run_until(has_seen_enough, math.inf)
        if state.phase in (INITIAL, TRAINING):
            tokens_s = sum(self._tokens_s(spec) for spec in self._counting())
            left = state.workload.length.total(world.run) - state.workload.progress
            self.skipped_s = max(0.0, left) / tokens_s
            world.syncer.tell(StopAsked("the rest is extrapolated"))
        world.run_until(lambda: self._is_over() or world.counts.events > 2 * MOST_EVENTS, math.inf)
        return self

    def _begin(self, most_events: float) -> None:
        world, state = self.world, self.world.syncer.core.state

        def has_begun() -> bool:
            phases = (world.learners[spec.name].core.state.phase for spec in self._counting())
            is_training = state.phase != INITIAL and all(phase == TRAINING for phase in phases)
            is_ending = state.phase not in (INITIAL, TRAINING)
            return is_training or is_ending or world.counts.events > most_events

        world.run_until(has_begun, math.inf)
        self.start_s = world.clock.now_s

    def _counting(self) -> list[SiteSpec]:
        too_slow = self.world.syncer.core.state.interval.too_slow
        return [spec for spec in self.job.sites if spec.name not in too_slow]

    def _tokens_s(self, spec: SiteSpec) -> float:
        pauses_s = sum(for_s / steps for steps, for_s in spec.pauses)
        return self.job.step_tokens[spec.name] / (spec.step_s + pauses_s)

    def _is_over(self) -> bool:
        """A site that is still loading isn't waited for."""
        if self.world.syncer.core.state.phase in (INITIAL, TRAINING):
            return False
        nodes = (self.world.learners[spec.name] for spec in self._counting())
        return all(node.core.state.phase == OVER or not node.step for node in nodes)
