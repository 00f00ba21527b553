"""How much one syncer can merge, by number of learners.

There are M learners that don't train, as threads of one process on the same cores as the syncer.
Each reports its steps, answers every call with the same random numbers, and downloads every version
without decoding it. Every round waits for all of them. CPU times show whether the syncer or the
learners are the limit.

For each M it prints pseudo-gradients merged per second, bytes per second, and how long it takes
from the end of a round until the merge is on disk. Small fragments (64 Ki parameters) show the cost
of the protocol, large ones (4 Mi) that of the data. There is no aim, because the result depends on
the machine.

    python benchmarks/syncer_scale.py [--quick] [--learners 2 4 8 16 32] [--seconds 12]
"""

from __future__ import annotations

import argparse
import threading
import time
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

import torch
from _common import machine, write_results
from _scripted import EncodedPseudoGradient, Scripted, layout_of
from _syncer import ScriptedSyncer

SEED = 0
P = 4
SIZES = {"small": 1 << 16, "large": 4 << 20}
WAIT_S = 60.0
WARM_S = 1.5
SLICES = 3


@dataclass(frozen=True)
class Row:
    """The metrics for one M and one size of fragments."""

    size: str
    M: int
    merged_per_s: list[float]
    in_gb_s: float
    out_gb_s: float
    durable_s: float
    call_to_version_s: float
    cpu_syncer: float
    cpu_learners: float
    dropped: int
    """Pseudo-gradients that came after the end of their round."""


class Swarm:
    """M learners, each in its own thread."""

    def __init__(self, syncer: ScriptedSyncer, M: int, numel: int) -> None:
        self.stop = threading.Event()
        self.errors: list[BaseException] = []
        self.what = EncodedPseudoGradient(SEED)
        layout = layout_of(P, numel)
        self.learners = [Scripted(syncer.invite, f"learner-{i}", layout) for i in range(M)]
        for one in self.learners:
            one.join()
        self.threads = [threading.Thread(target=self.run, args=(o,)) for o in self.learners]
        for thread in self.threads:
            thread.start()

    def run(self, one: Scripted) -> None:
        try:
            while not self.stop.is_set():
                self.turn(one)
        except (OSError, RuntimeError, TimeoutError) as error:
            if not self.stop.is_set():
                self.errors.append(error)

    def turn(self, one: Scripted) -> None:
        """Do a step, then answer calls and download new versions."""
        one.train()
        while not one.calls and not self.stop.is_set():
            try:
                one.hear(0.5)
            except TimeoutError:
                continue
            while one.news:
                one.fetch(one.news.popleft())
        while one.calls:
            one.contribute(one.calls.popleft(), self.what)

    def close(self) -> None:
        self.stop.set()
        for thread in self.threads:
            thread.join(WAIT_S)
        for one in self.learners:
            one.close()
        if self.errors:
            raise self.errors[0]


def measure(size: str, M: int, seconds: float) -> Row:
    protocol = {"M": M, "P": P, "H": P, "K": "all", "silence_s": 600.0, "first_round_s": 300.0}
    with ScriptedSyncer({"protocol": protocol, "service": {"upload_idle_s": 300.0}}) as syncer:
        swarm = Swarm(syncer, M, SIZES[size])
        time.sleep(WARM_S)
        readings = [Reading.of(syncer)]
        for _ in range(SLICES):
            time.sleep(seconds / SLICES)
            readings.append(Reading.of(syncer))
        swarm.close()
    rates = [readings[i + 1].merged_per_s(readings[i]) for i in range(SLICES)]
    first, last = readings[0], readings[-1]
    took_s, merges = last.at_s - first.at_s, last.merges - first.merges
    if not merges:
        raise SystemExit(f"nothing was merged in {seconds:g} s with {M} learners")
    row = Row(
        size,
        M,
        sorted(round(rate, 1) for rate in rates),
        (last.bytes_in - first.bytes_in) / took_s / 1e9,
        (last.bytes_out - first.bytes_out) / took_s / 1e9,
        (last.merge_s - first.merge_s) / merges,
        median(took_s for one in swarm.learners for took_s in one.rounds_s),
        (last.cpu_syncer_s - first.cpu_syncer_s) / took_s,
        (last.cpu_own_s - first.cpu_own_s) / took_s,
        sum(one.num_dropped for one in swarm.learners),
    )
    show(row)
    return row


@dataclass(frozen=True)
class Reading:
    """The syncer's counters at one time."""

    at_s: float
    pseudo_gradients: int
    merges: int
    merge_s: float
    bytes_in: int
    bytes_out: int
    cpu_syncer_s: float
    cpu_own_s: float

    @staticmethod
    def of(syncer: ScriptedSyncer) -> Reading:
        status = syncer.status()
        counts, tally = status["counts"], status["tally"]
        return Reading(
            time.monotonic(),
            tally["learners_merged"],
            counts["merges"],
            counts["merge_s"],
            counts["bytes_in"],
            counts["bytes_out"],
            syncer.cpu_s(),
            time.process_time(),
        )

    def merged_per_s(self, before: Reading) -> float:
        return (self.pseudo_gradients - before.pseudo_gradients) / (self.at_s - before.at_s)


def show(row: Row) -> None:
    low, middle, high = (row.merged_per_s[i] for i in (0, SLICES // 2, SLICES - 1))
    print(
        f"{row.size:6} M {row.M:3}   {middle:7.1f} pseudo-gradients/s ({low:.1f} to {high:.1f})   "
        f"in {row.in_gb_s:6.3f} out {row.out_gb_s:6.3f} GB/s   durable merge "
        f"{1e3 * row.durable_s:7.1f} ms   call to version {1e3 * row.call_to_version_s:7.1f} ms   "
        f"cores: syncer {row.cpu_syncer:.2f}, "
        f"learners {row.cpu_learners:.2f}   dropped {row.dropped}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--quick", action="store_true", help="short, and without writing results")
    parser.add_argument("--learners", type=int, nargs="+", default=[2, 4, 8, 16, 32])
    parser.add_argument("--seconds", type=float, default=12.0)
    arguments = parser.parse_args()
    seconds = 3.0 if arguments.quick else arguments.seconds
    torch.set_num_threads(1)
    report: dict[str, Any] = {"machine": machine(), "seed": SEED, "seconds": seconds}
    report |= {"P": P, "fragment_numel": SIZES, "uplink": "bf16", "downlink": "bf16"}
    report["rows"] = [
        asdict(measure(size, M, seconds)) for size in SIZES for M in arguments.learners
    ]
    if not arguments.quick:
        write_results("syncer_scale", report["machine"]["processor"], report)


if __name__ == "__main__":
    main()
