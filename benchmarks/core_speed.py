"""How many events and effects per second the cores can handle, by number of learners.

It first simulates a run (H = 24, P = 24, steps of one second), and records the events for each
core. Then it replays a part of them with a core that is restored from a snapshot, and calls
`next_deadline_s()` after every event, as drivers do.

The cores should handle 50,000 events and effects per second. The time for each may grow with the
logarithm of the number of learners. Times are CPU times of this process. Other programs still slow
it down, so look at `load_before`.

    python benchmarks/core_speed.py [--learners 8 64 512] [--repeats 7] [--profile]
"""

from __future__ import annotations

import argparse
import cProfile
import gc
import pstats
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any

from _common import Spread, machine, spread, write_results

from atoll.core.learner.core import LearnerCore
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.core import SyncerCore
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.world import Conditions, World

WARM_S = 32.0
AIM_PER_S = 50_000
MAX_LEARNERS_WATCHED = 8
Stream = list[tuple[float, object]]


@dataclass(frozen=True)
class Kept:
    """Recorded events for one kind of core, and functions that restore the cores before them."""

    core: str
    M: int
    streams: list[Stream]
    seconds: int
    num_items: int
    fresh: list[Callable[[], Any]]

    @property
    def num_events(self) -> int:
        return sum(len(stream) for stream in self.streams)


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    core: str
    M: int
    num_events: int
    num_items: int
    time: Spread
    load: float
    """The share of a CPU core that one of them needs if learners make a step per second."""

    @property
    def items_per_s(self) -> float:
        return self.num_items / self.time.median_s


def main() -> None:
    arguments = parse_arguments()
    print(f"{'core':12} {'M':>4} {'events':>7} {'items':>7}   items/s: median    min    max   load")
    rows = []
    for M in arguments.learners:
        for kept in streams(M, arguments.steps):
            if arguments.profile:
                profile(kept)
            took = timed(kept, arguments.repeats)
            load = took.median_s / kept.seconds / len(kept.streams)
            rows.append(Row(kept.core, M, kept.num_events, kept.num_items, took, load))
            show(rows[-1])
    if not arguments.profile:
        report = {
            "machine": machine(),
            "aim_items_per_s": AIM_PER_S,
            "protocol": {"P": 24, "H": 24, "K": 1, "steps": arguments.steps},
            "repeats": arguments.repeats,
            "rows": [asdict(r) | {"items_per_s": round(r.items_per_s)} for r in rows],
        }
        write_results("core_speed", report["machine"]["processor"], report)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--learners", type=int, nargs="+", default=[8, 64, 512])
    parser.add_argument("--steps", type=int, default=48, help="number of steps to measure")
    parser.add_argument("--repeats", type=int, default=7)
    parser.add_argument("--profile", action="store_true", help="show where the time goes")
    return parser.parse_args()


def streams(M: int, num_steps: int) -> list[Kept]:
    """Simulate a run, and record the events for the syncer and some learners."""
    settings = ProtocolSettings(M=M, P=24, H=24, K=1)
    run = RunSettings("speed", "layout", 10**12, dataset_items=10**9, lease_items=10**4)
    link = Link(delay_s=0.02, bulk_s=0.3)
    islands = [SiteSpec(f"island-{number:04}", link=link) for number in range(M)]
    world = World(settings, run, islands, Conditions(seed=1, check=False))
    steps = num_steps if M < 100 else max(8, num_steps // 4)
    world.run_for(WARM_S)
    names = [island.name for island in islands[:MAX_LEARNERS_WATCHED]]
    watched: dict[str, Any] = {name: world.learners[name].core for name in names}
    watched["syncer"] = world.syncer.core
    states = {name: core.snapshot() for name, core in watched.items()}
    kept: dict[str, Stream] = {name: [] for name in watched}
    counts = dict.fromkeys(kept, 0)

    def record(name: str, now_s: float, event: object, effects: list[Any]) -> None:
        if name in kept:
            kept[name].append((now_s, event))
            counts[name] += 1 + len(effects)

    world.recorders.append(record)
    world.run_for(float(steps))

    def fresh(name: str) -> Callable[[], Any]:
        state: Any = states[name]
        if name == "syncer":
            return lambda: SyncerCore.restore(settings, run, state)
        return lambda: LearnerCore.restore(settings, "layout", state)

    def of(core: str, names: list[str]) -> Kept:
        items = sum(counts[name] for name in names)
        return Kept(core, M, [kept[n] for n in names], steps, items, [fresh(n) for n in names])

    return [of("syncer", ["syncer"]), of("learner", names)]


def timed(kept: Kept, repeats: int) -> Spread:
    times = []
    for _ in range(repeats):
        cores = [fresh() for fresh in kept.fresh]
        gc.collect()
        begin_s = time.process_time()
        num_items = feed_all(cores, kept.streams)
        times.append(time.process_time() - begin_s)
        assert num_items == kept.num_items, "a replay makes the same effects"
    return spread(times)


def feed_all(cores: list[Any], streams: list[Stream]) -> int:
    return sum(feed(core, stream) for core, stream in zip(cores, streams, strict=True))


def feed(core: Any, stream: Stream) -> int:
    """Pass events to a core, as a driver does. Returns the number of events and effects."""
    num_items = 0
    for now_s, event in stream:
        num_items += 1 + len(core.handle(now_s, event))
        core.next_deadline_s()
    return num_items


def profile(kept: Kept) -> None:
    cores, profiler = [fresh() for fresh in kept.fresh], cProfile.Profile()
    profiler.runcall(feed_all, cores, kept.streams)
    print(f"== {kept.core}, M = {kept.M}")
    pstats.Stats(profiler).sort_stats("tottime").print_stats(14)


def show(row: Row) -> None:
    slowest, fastest = row.num_items / row.time.max_s, row.num_items / row.time.min_s
    print(
        f"{row.core:12} {row.M:4} {row.num_events:7} {row.num_items:7}   "
        f"{row.items_per_s:15,.0f} {slowest:8,.0f} {fastest:8,.0f} {row.load:6.2%}",
        flush=True,
    )


if __name__ == "__main__":
    main()
