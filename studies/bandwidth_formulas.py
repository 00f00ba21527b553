"""Formulas for the bandwidth that each way of training needs between data centres.

Conventions, the same everywhere:

* A *link* connects one data centre. Each direction has the full bandwidth. Only the data itself
  counts: no headers, no acknowledgements, no latency.
* *Compute utilisation* is compute time / (compute + stall).
* *data-parallel*: a ring all-reduce of the gradient after every step. It sends 2 (D - 1) / D times
  the gradient's bytes and receives as many. This can overlap with the backward pass, which is two
  thirds of a step. Gradients are in bf16, or in fp32 if that is the precision. Averaging them at
  every step doesn't work with fewer bits.
* *diloco*: all parameters go through the same ring every H steps, while all learners wait.
* *streaming*: the same ring, one fragment at a time. Each has tau steps until it must be back.
* *decoupled*: learners send differences to a syncer and receive versions. Per learner and direction
  this takes the bytes of all fragments / (H * step time). Nobody waits for the link, so the
  utilisation is always 1. A slow link delays merges instead. So here the "needed bandwidth" is the
  bandwidth at which that share of the rounds is on time. The syncer is elsewhere, so all bytes
  leave.

Sizes are those of the real codecs, including the scales of int8 and int4.

`TABLE_13` has the paper's results. They rest on other assumptions: see `Row.papers_way`.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from typing import Literal, get_args

from atoll.tensors.settings import Codec
from atoll.tensors.sizes import encoded_bytes

System = Literal["data-parallel", "diloco", "streaming", "decoupled"]
SYSTEMS: tuple[System, ...] = get_args(System)
UTILISATIONS = (0.5, 0.75, 0.9, 0.95, 0.99)
GIGABIT_BYTES = 1e9 / 8
BACKWARD_SHARE = 2 / 3
"""The backward pass takes this part of a step, because it costs twice as much as the forward pass.
Gradients can be sent during that time."""


@dataclass(frozen=True, slots=True)
class Job:
    """One model, trained at several data centres that are equally fast."""

    num_params: int
    step_s: float
    num_sites: int
    precision: Codec = "bf16"
    P: int = 24
    H: int = 24
    tau: int = 2

    @property
    def fragment_numels(self) -> tuple[int, ...]:
        """Sizes of the fragments, which differ by one value at most."""
        bounds = [each * self.num_params // self.P for each in range(self.P + 1)]
        return tuple(stop - start for start, stop in pairwise(bounds))

    @property
    def ring_share(self) -> float:
        """Bytes sent over a link for each byte that a ring all-reduce averages."""
        return 2 * (self.num_sites - 1) / self.num_sites

    @property
    def gradient_bytes(self) -> int:
        return encoded_bytes("fp32" if self.precision == "fp32" else "bf16", self.num_params)

    @property
    def round_bytes(self) -> int:
        """Bytes to send all fragments once, in one direction."""
        return sum(encoded_bytes(self.precision, numel) for numel in self.fragment_numels)


@dataclass(frozen=True, slots=True)
class Need:
    """What a system needs from one link in one direction, in bytes per second."""

    system: System
    average_bytes_s: float
    peak_bytes_s: float
    needed_bytes_s: dict[float, float]


def need_of(job: Job, system: System) -> Need:
    """Average and peak at full speed, and the bandwidth needed for each utilisation."""
    needed = {each: needed_bytes_s(job, system, each) for each in UTILISATIONS}
    return Need(system, average_bytes_s(job, system), peak_bytes_s(job, system), needed)


def average_bytes_s(job: Job, system: System) -> float:
    """The average over a long time, if nobody waits."""
    if system == "data-parallel":
        return job.ring_share * job.gradient_bytes / job.step_s
    per_round_bytes = _out_share(job, system) * job.round_bytes
    return per_round_bytes / (job.H * job.step_s)


def peak_bytes_s(job: Job, system: System) -> float:
    """The bandwidth in the busiest step, if nobody waits and transfers are spread evenly.

    DiLoCo exchanges everything within one step. A streamed fragment takes until the next one is
    due, or tau steps if that is shorter.
    """
    if system == "data-parallel":
        return average_bytes_s(job, system)
    if system == "diloco":
        return _out_share(job, system) * job.round_bytes / job.step_s
    fragment_bytes = encoded_bytes(job.precision, max(job.fragment_numels))
    gap_steps = job.H / job.P
    window_steps = min(gap_steps, job.tau) if system == "streaming" else min(gap_steps, 1.0)
    return _out_share(job, system) * fragment_bytes / (window_steps * job.step_s)


def utilisation(job: Job, system: System, bytes_s: float) -> float:
    """Compute time / (compute + stall) on a link with this bandwidth. Decoupled: rounds on time."""
    step_s = job.step_s
    if system == "data-parallel":
        transfer_s = job.ring_share * job.gradient_bytes / bytes_s
        return step_s / (step_s + max(0.0, transfer_s - BACKWARD_SHARE * step_s))
    if system == "diloco":
        return job.H * step_s / (job.H * step_s + job.ring_share * job.round_bytes / bytes_s)
    if system == "streaming":
        gap_s = job.H / job.P * step_s
        transfer_s = job.ring_share * job.round_bytes / job.P / bytes_s
        alone_s = max(0.0, gap_s - job.tau * step_s)
        return gap_s / max(gap_s, transfer_s + alone_s)
    return min(1.0, bytes_s / average_bytes_s(job, system))


def needed_bytes_s(job: Job, system: System, wanted: float) -> float:
    """The lowest bandwidth with which `utilisation` is at least `wanted`."""
    low, high = 1.0, 1.0
    while utilisation(job, system, high) < wanted:
        high *= 2
    while high - low > 1e-6 * high:
        middle = (low + high) / 2
        if utilisation(job, system, middle) < wanted:
            low = middle
        else:
            high = middle
    return high


def gigabits(bytes_s: float) -> float:
    """Bytes per second as Gbit/s."""
    return bytes_s / GIGABIT_BYTES


def _out_share(job: Job, system: System) -> float:
    """Bytes sent over a link for each byte of a round."""
    return 1.0 if system == "decoupled" else job.ring_share


# ---------------------------------------------------------------- the published results

PAPERS_H, OVERLAPPED_STEPS = 100, 36
"""The table's rounds, and how many of their steps hide a transfer. The paper trains with H = 24."""
NUM_BUCKETS = 64
"""Data-parallel gradients are sent in this many parts."""
SEARCHED_GBIT_S, CLOSE_ENOUGH = (0.01, 100_000.0), 0.005


@dataclass(frozen=True, slots=True)
class Row:
    """A row of the paper's table 13, for 5 billion parameters and steps of a second."""

    num_sites: int
    precision: Codec
    systems: tuple[System, ...]
    """What to compare it with: the way the paper counts, and Atoll's if that is another."""
    published: tuple[float, ...]
    """Gbit/s for each of `UTILISATIONS`."""
    published_at_5_s: tuple[float, ...]
    """The same for steps of five seconds."""

    @property
    def job(self) -> Job:
        return Job(5_000_000_000, 1.0, self.num_sites, self.precision)

    def ours(self, system: System) -> list[float]:
        return [gigabits(needed_bytes_s(self.job, system, wanted)) for wanted in UTILISATIONS]

    def papers_way(self, step_s: float = 1.0) -> list[float]:
        """The row as we believe the paper has calculated it. The constants are fitted."""
        return [_as_printed(self._papers_rate(step_s, wanted)) for wanted in UTILISATIONS]

    def _papers_rate(self, step_s: float, wanted: float) -> float:
        """A search that stops early. That is why the table has odd numbers, such as 195 and 391."""
        low, high = SEARCHED_GBIT_S
        while True:
            gbit_s = (low + high) / 2
            excess = self._papers_utilisation(step_s, gbit_s) - wanted
            if abs(excess) < CLOSE_ENOUGH:
                return gbit_s
            if excess > 0:
                high = gbit_s
            else:
                low = gbit_s

    def _papers_utilisation(self, step_s: float, gbit_s: float) -> float:
        bits = 4 if self.precision == "int4" else 16  # without the scales
        transfer_s = self.job.ring_share * self.job.num_params * bits / 1e9 / gbit_s
        if "data-parallel" in self.systems:
            compute_s = step_s
            # The last bucket can only leave when the backward pass is over.
            overlap_s = BACKWARD_SHARE * step_s * (NUM_BUCKETS - 1) / NUM_BUCKETS
            stall_s = max(transfer_s - overlap_s, transfer_s / NUM_BUCKETS)
        else:
            compute_s = PAPERS_H * step_s
            stall_s = max(0.0, transfer_s - OVERLAPPED_STEPS * step_s)
        return compute_s / (compute_s + stall_s)


def _as_printed(gbit_s: float) -> float:
    if gbit_s < 1:
        return round(gbit_s, 2)
    return round(gbit_s, 1 if gbit_s < 10 else 0)


TABLE_13 = (
    Row(2, "bf16", ("data-parallel",), (49, 81, 104, 113, 195), (9.5, 16, 21, 23, 49)),
    Row(
        2,
        "bf16",
        ("streaming", "decoupled"),
        (0.58, 1.2, 1.7, 1.9, 2.2),
        (0.12, 0.23, 0.34, 0.39, 0.43),
    ),
    Row(
        2,
        "int4",
        ("streaming", "decoupled"),
        (0.15, 0.29, 0.43, 0.49, 0.53),
        (0.03, 0.06, 0.08, 0.1, 0.11),
    ),
    Row(8, "bf16", ("data-parallel",), (85, 140, 183, 198, 391), (17, 28, 37, 40, 49)),
    Row(
        8,
        "bf16",
        ("streaming", "decoupled"),
        (1.0, 2.0, 3.0, 3.3, 3.8),
        (0.21, 0.4, 0.59, 0.68, 0.75),
    ),
    Row(
        8,
        "int4",
        ("streaming", "decoupled"),
        (0.26, 0.51, 0.75, 0.84, 0.94),
        (0.05, 0.1, 0.15, 0.17, 0.19),
    ),
)
