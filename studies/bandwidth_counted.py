"""Counts the same bandwidth as bytes on a simulated network, to check the formulas.

Decoupled runs use Atoll's real cores in a `World`, with equally fast learners. In the other three
systems all learners wait for each other, so there are no cores to run. Their ring all-reduce is
simulated chunk by chunk.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.wire import Lane, body_sizes
from atoll.simulator.world import Conditions, World
from atoll.tensors.sizes import encoded_bytes
from bandwidth_formulas import BACKWARD_SHARE, Job, System

TOKENS_PER_STEP = 1000
WARM_UP_ROUNDS = 2
COUNTED_ROUNDS = 5
THIN_LEARNERS = 4
THIN_WARM_UP_ROUNDS = 6
"""Longer, because late work may be sent again in two more rounds before it is too old."""
BUCKETS = 48
"""The backward pass finishes the gradient in this many parts."""


@dataclass(frozen=True, slots=True)
class Counted:
    """Bytes per second on one link in each direction, and the learners' compute utilisation."""

    up_bytes_s: float
    down_bytes_s: float
    peak_up_bytes_s: float
    peak_down_bytes_s: float
    utilisation: float


@dataclass(frozen=True, slots=True)
class Thin:
    """A decoupled run on slow links. All values but the bandwidth are shares from 0 to 1.

    `rounds`: merges, out of those that are due at full speed. `merged`: merged tokens, out of the
    trained ones. `participation`: merged learners, out of the live ones. `stall`: time spent
    waiting for the link.
    """

    rate_bytes_s: float
    rounds: float
    merged: float
    participation: float
    stall: float


def count(job: Job, system: System, bytes_s: float) -> Counted:
    """Simulate a system on links with this bandwidth, and count the bytes on the first one."""
    if system == "decoupled":
        return _count_decoupled(job, bytes_s)
    return _count_ring(Ring(job, bytes_s), job, system)


@dataclass
class WindowedLane(Lane):
    """Also counts the bytes in each time window, to find the peak."""

    window_s: float = 1.0
    windows: dict[int, float] = field(default_factory=dict)

    def send(self, now_s: float, num_bytes: int) -> float:
        begins_s = max(now_s, self.free_at_s)
        ends_s = super().send(now_s, num_bytes)
        first, last = int(begins_s // self.window_s), int(ends_s // self.window_s)
        for number in range(first, last + 1):
            start_s = max(begins_s, number * self.window_s)
            stop_s = min(ends_s, (number + 1) * self.window_s)
            share = (stop_s - start_s) / (ends_s - begins_s) if first < last else 1.0
            self.windows[number] = self.windows.get(number, 0.0) + share * num_bytes
        return ends_s

    def most(self, from_s: float, until_s: float) -> float:
        """Bytes in the busiest window between two times."""
        first, last = -int(-from_s // self.window_s), int(until_s // self.window_s)
        return max(self.windows.get(each, 0.0) for each in range(first, last))


# ---------------------------------------------------------------- decoupled: the cores


def decoupled_world(job: Job, bytes_s: float) -> World:
    """Equally fast learners, one per data centre, on links with this bandwidth each way."""
    link = Link(delay_s=0.01, up_bytes_s=bytes_s, down_bytes_s=bytes_s)
    islands = [
        SiteSpec(f"site-{number}", job.step_s, 0.0, link, joins_at_s=0.01 * number)
        for number in range(job.num_sites)
    ]
    settings = ProtocolSettings(M=job.num_sites, P=job.P, H=job.H, tau="auto", receipt="keep")
    full_s = 4 * job.num_params / bytes_s
    run = RunSettings("wire", "layout", 10**15, initialise_s=max(120.0, 2 * full_s))
    sizes = body_sizes(job.fragment_numels, job.precision, job.precision)
    conditions = Conditions(merge_s=0.01, sizes=sizes, check=False)
    world = World(settings, run, islands, conditions, Payload(TOKENS_PER_STEP))
    for node in world.learners.values():
        node.up, node.down = (WindowedLane(bytes_s, window_s=job.step_s) for _ in range(2))
    return world


def _count_decoupled(job: Job, bytes_s: float) -> Counted:
    world = decoupled_world(job, bytes_s)
    _begin(world, job)
    round_s = job.H * job.step_s
    world.run_for(WARM_UP_ROUNDS * round_s)
    node = next(iter(world.learners.values()))
    up, down = node.up, node.down
    assert isinstance(up, WindowedLane) and isinstance(down, WindowedLane)
    from_s, steps = world.clock.now_s, _steps(world)
    up_bytes, down_bytes = up.num_bytes, down.num_bytes
    world.run_for(COUNTED_ROUNDS * round_s)
    until_s = world.clock.now_s
    elapsed_s = until_s - from_s
    ideal = job.num_sites * elapsed_s / job.step_s
    return Counted(
        (up.num_bytes - up_bytes) / elapsed_s,
        (down.num_bytes - down_bytes) / elapsed_s,
        up.most(from_s, until_s) / job.step_s,
        down.most(from_s, until_s) / job.step_s,
        min(1.0, (_steps(world) - steps) / ideal),
    )


def thin_line(job: Job, bytes_s: float) -> Thin:
    """Simulate a decoupled run on slow links, with no more than four learners."""
    job = replace(job, num_sites=min(job.num_sites, THIN_LEARNERS))
    world = decoupled_world(job, bytes_s)
    _begin(world, job)
    round_s = job.H * job.step_s
    world.run_for(THIN_WARM_UP_ROUNDS * round_s)
    before, steps, from_s = _totals(world), _steps(world), world.clock.now_s
    world.run_for(2 * COUNTED_ROUNDS * round_s)
    after, elapsed_s = _totals(world), world.clock.now_s - from_s
    merges, merged, live, tokens = (b - a for a, b in zip(before, after, strict=True))
    trained = (_steps(world) - steps) * TOKENS_PER_STEP
    ideal_steps = job.num_sites * elapsed_s / job.step_s
    return Thin(
        bytes_s,
        min(1.0, merges / (job.P * elapsed_s / round_s)),
        min(1.0, tokens / job.P / trained),
        merged / max(1, live),
        max(0.0, 1 - (_steps(world) - steps) / ideal_steps),
    )


def _begin(world: World, job: Job) -> None:
    """Run until all learners have version 0 and train."""
    limit_s = 1e4 * job.H * job.step_s
    begun = world.run_until(lambda: all(n.step > 0 for n in world.learners.values()), limit_s)
    assert begun, "a run without faults begins"


def _steps(world: World) -> int:
    return sum(node.step for node in world.learners.values())


def _totals(world: World) -> tuple[int, int, int, int]:
    """Merges, learners merged, learners live, and tokens merged over all fragments."""
    state = world.syncer.core.state
    tally, tokens = state.tally, sum(each.merged_tokens for each in state.fragments)
    return tally.merges, tally.learners_merged, tally.learners_live, tokens


# ---------------------------------------------------------------- all together: a ring


class Ring:
    """All-reduces in a ring of all data centres."""

    def __init__(self, job: Job, bytes_s: float):
        self.num_sites = job.num_sites
        self.lanes = [WindowedLane(bytes_s, window_s=job.step_s) for _ in range(job.num_sites)]

    def reduce(self, ready_s: float, num_bytes: float) -> float:
        """Average `num_bytes` of each data centre. Returns when the last one has the result.

        In each of 2 (D - 1) rounds, every data centre sends 1 / D of the bytes to the next one:
        first partial sums, then results.
        """
        chunk = round(num_bytes / self.num_sites)
        have_s = [ready_s] * self.num_sites
        for _ in range(2 * (self.num_sites - 1)):
            sent_s = [lane.send(at_s, chunk) for lane, at_s in zip(self.lanes, have_s, strict=True)]
            have_s = [sent_s[-1], *sent_s[:-1]]
        return max(have_s)


def _count_ring(ring: Ring, job: Job, system: System) -> Counted:
    num_steps = (WARM_UP_ROUNDS + COUNTED_ROUNDS) * job.H
    warm = WARM_UP_ROUNDS * job.H
    numels = job.fragment_numels
    calls = _calls(job, system)
    coming: dict[int, float] = {}
    lane = ring.lanes[0]
    now_s = from_s = 0.0
    from_bytes = 0
    for step in range(1, num_steps + 1):
        start_s = now_s
        now_s += job.step_s
        if system == "data-parallel":
            now_s = max(now_s, _reduce_gradient(ring, job, start_s))
        for fragment in calls.get(step % job.H, ()):
            size = encoded_bytes(job.precision, numels[fragment])
            overlap = job.tau if system == "streaming" else 0
            done_s = ring.reduce(now_s, size)
            coming[step + overlap] = max(done_s, coming.get(step + overlap, 0.0))
        now_s = max(now_s, coming.pop(step, 0.0))
        if step == warm:
            from_s, from_bytes = now_s, lane.num_bytes
    average = (lane.num_bytes - from_bytes) / (now_s - from_s)
    peak = lane.most(from_s, now_s) / job.step_s
    busy = (num_steps - warm) * job.step_s / (now_s - from_s)
    return Counted(average, average, peak, peak, busy)


def _calls(job: Job, system: System) -> dict[int, list[int]]:
    """The fragments to send after each step, with steps counted modulo H."""
    if system == "data-parallel":
        return {}
    calls: dict[int, list[int]] = {}
    for fragment in range(job.P):
        at = 0 if system == "diloco" else fragment * job.H // job.P
        calls.setdefault(at, []).append(fragment)
    return calls


def _reduce_gradient(ring: Ring, job: Job, start_s: float) -> float:
    """Average the gradient, each part as soon as the backward pass has made it."""
    backward_s = BACKWARD_SHARE * job.step_s
    done_s = start_s
    for bucket in range(BUCKETS):
        ready_s = start_s + job.step_s - backward_s * (1 - bucket / BUCKETS)
        done_s = ring.reduce(ready_s, job.gradient_bytes / BUCKETS)
    return done_s
