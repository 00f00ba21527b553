"""How fast bytes travel between a learner and the syncer, including checksums.

There is one learner, which uses the real connections and transport, but doesn't train.
It measures in turn (A B A B), with and without TLS:

* in, tiles: upload a pseudo-gradient's tiles, which the merger measures as they arrive.
* in, handed over: a whole upload in a real round, with its commit.
* out, tiles: download the tiles of a version.
* out, checked: the same, with SHA-256.

Then it measures transfers over a simulated link of 1 Gbit/s, and the latency of control messages:
without other traffic, and during transfers at full speed. Messages come from the process that does
the transfers, and from another one.

Learner and syncer share the machine's cores, so with two cores they slow each other down.

Aims: 1.2 GB/s in, 2 GB/s out, 0.5 GB/s with TLS, 95 % of a 1 Gbit/s link, and a 99th percentile of
100 ms for control messages. A GB has 10^9 bytes.

    python benchmarks/transfer.py [--quick] [--repeats 9] [--mib 32]
"""

from __future__ import annotations

import argparse
import multiprocessing
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from statistics import median, quantiles
from typing import Any

import torch
from _common import Spread, machine, spread, write_results
from _scripted import EncodedPseudoGradient, Scripted, layout_of
from _syncer import ScriptedSyncer

from atoll.common.links.transport import NUM_CONNECTIONS
from atoll.common.protocol.invite import Invite

SEED = 0
PROTOCOL = {"M": 1, "P": 1, "H": 2, "silence_s": 3600.0, "first_round_s": 600.0}
LINK_MBIT_S = 1000.0
AIMS = {"in, tiles": 1.2, "out, tiles": 2.0}
TLS_AIM = 0.5
LINK_AIM = 0.95
LATENCY_AIM_MS = 100.0


@dataclass(frozen=True)
class Row:
    """One row of the table."""

    what: str
    link: str
    num_bytes: int
    time: Spread
    aim_gb_s: float
    cpu_client_s_per_gb: float
    cpu_syncer_s_per_gb: float

    @property
    def gb_s(self) -> float:
        return self.num_bytes / self.time.median_s / 1e9


class Bench:
    """One learner that only transfers data."""

    def __init__(self, syncer: ScriptedSyncer, numel: int) -> None:
        self.syncer = syncer
        self.numel = numel
        self.one = Scripted(syncer.invite, "a", layout_of(1, numel), NUM_CONNECTIONS)
        self.one.join()
        self.what = EncodedPseudoGradient(SEED)

    def send_tiles(self) -> float:
        """Send the tiles without a commit. The next upload replaces this one."""
        one, begin_s = self.one, time.perf_counter()
        one.transport.send_tiles(
            one.own, self.what.upload(one.layout, 0, one.next_pseudo_gradient(0))
        )
        return time.perf_counter() - begin_s

    def hand_over(self) -> float:
        """Upload a pseudo-gradient in a real round, up to the response to the commit."""
        one = self.one
        while not one.calls:
            one.train()
            with suppress(TimeoutError):  # most steps don't cause any news
                one.hear(0.02)
        begin_s = time.perf_counter()
        one.contribute(one.calls.popleft(), self.what)
        took_s = time.perf_counter() - begin_s
        version = one.versions.get(0, 0)
        while one.versions.get(0, 0) == version:
            one.hear(60.0)
        return took_s

    def fetch(self, checked: bool) -> float:
        begin_s = time.perf_counter()
        self.one.fetch(0, checked)
        return time.perf_counter() - begin_s

    def rows(self, link: str, repeats: int) -> list[Row]:
        self.hand_over()
        down_bytes = self.one.fetch(0)  # a version has fewer bits per value than these uploads
        works: dict[str, tuple[Callable[[], float], int]] = {
            "in, tiles": (self.send_tiles, 2 * self.numel),
            "in, handed over": (self.hand_over, 2 * self.numel),
            "out, tiles": (lambda: self.fetch(False), down_bytes),
            "out, checked": (lambda: self.fetch(True), down_bytes),
        }
        times: dict[str, list[float]] = {name: [] for name in works}
        cpu: dict[str, list[float]] = {name: [0.0, 0.0] for name in works}
        for turn in range(repeats + 1):
            for name, (work, _) in works.items():
                before = time.process_time(), self.syncer.cpu_s()
                took_s = work()
                if turn:  # not the first time, which allocates memory
                    times[name].append(took_s)
                    cpu[name][0] += time.process_time() - before[0]
                    cpu[name][1] += self.syncer.cpu_s() - before[1]
        rows = []
        for name, (_, num_bytes) in works.items():
            client_s, syncer_s = (each / repeats / num_bytes * 1e9 for each in cpu[name])
            aims = {"clear": AIMS, "tls": dict.fromkeys(AIMS, TLS_AIM)}.get(link, {})
            aim = aims.get(name, 0.0)
            rows.append(Row(name, link, num_bytes, spread(times[name]), aim, client_s, syncer_s))
            show(rows[-1])
        return rows


def show(row: Row) -> None:
    slow, fast = (row.num_bytes / each / 1e9 for each in (row.time.max_s, row.time.min_s))
    aim = f"aim {row.aim_gb_s:.1f}: {'met' if row.gb_s >= row.aim_gb_s else 'missed'}"
    cpu = f"client {row.cpu_client_s_per_gb:.2f}, syncer {row.cpu_syncer_s_per_gb:.2f}"
    print(
        f"{row.what:16} {row.link:9} {row.gb_s:6.2f} GB/s ({slow:.2f} to {fast:.2f})   "
        f"{'cpu s/GB: ' + cpu if row.what in AIMS else '':38}   {aim if row.aim_gb_s else ''}",
        flush=True,
    )


# ------------------------------------------------------------ a slow link


def on_a_thin_link(numel: int, repeats: int) -> list[dict[str, Any]]:
    """Measure transfers over a link of 1 Gbit/s, as shares of its bandwidth."""
    found = []
    with ScriptedSyncer({"protocol": PROTOCOL}, mbit_s=LINK_MBIT_S) as syncer:
        bench = Bench(syncer, numel)
        for row in bench.rows("1 Gbit/s", repeats):
            share = row.gb_s * 8e3 / LINK_MBIT_S
            found.append(asdict(row) | {"gb_s": row.gb_s, "share_of_link": share})
            if row.what in AIMS:
                verdict = "met" if share >= LINK_AIM else "missed"
                print(f"   {row.what}: {share:.1%} of the link, aim {LINK_AIM:.0%}: {verdict}")
        bench.one.close()
    return found


# ------------------------------------------------------------ control messages


def pings_s(one: Scripted, seconds: float) -> list[float]:
    """Times of about 200 pings per second on a control connection."""
    times, until_s = [], time.monotonic() + seconds
    while time.monotonic() < until_s:
        begin_s = time.perf_counter()
        if not one.socket.ping().wait(30.0):
            raise TimeoutError("no answer to a ping within 30 s")
        times.append(time.perf_counter() - begin_s)
        time.sleep(0.005)
    return times


def ping_process(invite: Invite, numel: int, seconds: float, answer: Any) -> None:
    """Another learner in another process: ping without other traffic, then during transfers."""
    one = Scripted(invite, "other", layout_of(1, numel))
    one.join()
    for _ in range(2):
        answer.recv()
        answer.send(pings_s(one, seconds))
    one.close()


def control_latency(tls: bool, numel: int, seconds: float) -> dict[str, dict[str, float]]:
    """Milliseconds of a ping, without other traffic and during transfers."""
    found: dict[str, dict[str, float]] = {}
    with ScriptedSyncer({"protocol": PROTOCOL}, tls=tls) as syncer:
        bench = Bench(syncer, numel)
        context = multiprocessing.get_context("spawn")
        our_end, their_end = context.Pipe()
        other = context.Process(
            target=ping_process, args=(syncer.invite, numel, seconds, their_end)
        )
        other.start()
        for how in ("quiet", "full bulk"):
            stop = threading.Event()
            sender = threading.Thread(target=flood, args=(bench, stop))
            if how == "full bulk":
                sender.start()
            our_end.send("go")
            found[f"{how}, other process"] = in_ms(our_end.recv())
            found[f"{how}, same process"] = in_ms(pings_s(bench.one, seconds))
            stop.set()
            if how == "full bulk":
                sender.join()
        other.join()
        bench.one.close()
    for name, times in found.items():
        aim = "quiet" not in name
        verdict = "met" if times["p99"] <= LATENCY_AIM_MS else "missed"
        print(
            f"ping, {name:26} {'tls' if tls else 'clear':6} median {times['median']:6.2f} ms   "
            f"p99 {times['p99']:6.2f}   max {times['max']:6.2f}   {f'aim 100: {verdict}' * aim}",
            flush=True,
        )
    return found


def flood(bench: Bench, stop: threading.Event) -> None:
    """Upload and download in turn, over all connections."""
    while not stop.is_set():
        bench.send_tiles()
        bench.fetch(False)


def in_ms(times: list[float]) -> dict[str, float]:
    p99 = quantiles(times, n=100)[98]
    plain = {"min": min(times), "median": median(times), "p99": p99, "max": max(times)}
    return {name: 1e3 * value for name, value in plain.items()} | {"count": len(times)}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--quick", action="store_true", help="few repeats, and without writing results"
    )
    parser.add_argument("--repeats", type=int, default=9)
    parser.add_argument("--mib", type=int, default=32, help="size of a pseudo-gradient in MiB")
    arguments = parser.parse_args()
    repeats, seconds = (2, 2.0) if arguments.quick else (arguments.repeats, 10.0)
    numel = arguments.mib << 19
    torch.set_num_threads(1)
    report: dict[str, Any] = {"machine": machine(), "seed": SEED, "connections": NUM_CONNECTIONS}
    report |= {"upload_bytes": 2 * numel, "repeats": repeats, "rows": []}
    for tls in (False, True):
        with ScriptedSyncer({"protocol": PROTOCOL}, tls=tls) as syncer:
            bench = Bench(syncer, numel)
            rows = bench.rows("tls" if tls else "clear", repeats)
            report["rows"] += [asdict(row) | {"gb_s": row.gb_s} for row in rows]
            bench.one.close()
    report["thin_link"] = on_a_thin_link(numel, max(2, repeats // 2))
    report["control_ms"] = {
        "tls" if tls else "clear": control_latency(tls, numel, seconds) for tls in (False, True)
    }
    if not arguments.quick:
        write_results("transfer", report["machine"]["processor"], report)


if __name__ == "__main__":
    main()
