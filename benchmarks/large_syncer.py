"""Twelve billion parameters through the real syncer, with TLS and passes. Linux only.

The syncer, its mergers, the log and the learners' connections are real, and every fragment is
merged twice. The learners are scripted: they send random int4 work, and download every version
without decoding it. They share this machine's cores, so trust CPU times more than wall times.
Two things are left out, because they would take 120 GB of disk: version 0 is all zeros, and its
files are made sparse once they are written; and no snapshot is folded. It needs 35 GB of disk.

Costs are CPU seconds of the syncer and its mergers, per 10^9 parameters merged. Between the
merges, the same bytes go through plain blocking TLS sockets, which is the least that they can cost.
Then a late learner downloads a fragment, and the syncer is killed and started again. Some tiles of
the result are compared bit for bit with torch's.

Aims: at most 2.5 times the cost of plain TLS; a learner is accepted within 5 s of a restart; the
control thread never stalls for more than 50 ms.

    python benchmarks/large_syncer.py [--layers 40] [--P 24] [--learners 4] [--rule mean]
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import signal
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import product
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import torch
from _common import instructions, machine, write_results
from _scripted import EncodedPseudoGradient, Scripted
from _syncer import RUN, ScriptedSyncer, disk_reads_bytes, family_of, peak_bytes, process_cpu_s

from atoll.common.links.transport import NUM_CONNECTIONS
from atoll.common.protocol.passes import Role
from atoll.common.protocol.tls import client_context, server_context
from atoll.core.ids import PseudoGradient
from atoll.tensors import Layout, TensorSpec, kernels
from atoll.tensors.measure import measure_tile
from atoll.tensors.merge import MergedTiles, TiledPseudoGradient
from atoll.tensors.settings import OuterSettings, Rule
from atoll.tensors.tiles import HEADER_BYTES, TILE_NUMEL, bytes_of, file_bytes

OUTER = OuterSettings(lr=0.7, momentum=0.9, ramp_merges=0)
NEVER = 10**9
WAIT_S = 600.0
IN_STEP = {"K": "all", "silence_s": 3600.0, "first_round_s": 3600.0}
"""Scripted learners do every round together."""
COST_AIM, RESTART_AIM_S, STALL_AIM_MS = 2.5, 5.0, 50.0


def layout_of(num_layers: int, P: int) -> Layout:
    """A transformer of width 5,120. With 40 layers it has 12.2 billion parameters."""
    width, vocabulary = 5120, 131072 * num_layers // 40
    matrices = {"q": 4096, "k": 1024, "v": 1024, "gate": 14336, "up": 14336}
    shapes = {name: (rows, width) for name, rows in matrices.items()}
    shapes |= {"o": (width, 4096), "down": (width, 14336)}
    specs = [TensorSpec(name, (vocabulary, width), "embedding") for name in ("embed", "head")]
    for layer in range(num_layers):
        specs += [TensorSpec(f"{layer}.{name}", shape, "matrix") for name, shape in shapes.items()]
        specs += [TensorSpec(f"{layer}.norm{n}.weight", (width,), "vector") for n in (1, 2)]
    return Layout.from_specs(specs, P)


class Rounds:
    """Scripted learners that do one round at a time, so that each part can be timed by itself."""

    def __init__(self, syncer: ScriptedSyncer, layout: Layout, M: int) -> None:
        self.syncer, self.layout, self.M = syncer, layout, M
        self.pseudo_gradients = [EncodedPseudoGradient(seed, "int4") for seed in range(M)]
        for values, fragment in product(self.pseudo_gradients, range(layout.num_fragments)):
            values.upload(layout, fragment, None)  # encodes the tiles now
        self.cpu_s, self.wall_s = defaultdict[str, float](float), defaultdict[str, float](float)
        self.pool = ThreadPoolExecutor(M)
        self.learners: list[Scripted] = []

    def join(self) -> None:
        for number in range(len(self.learners), self.M):
            invite = self.syncer.invite_for(name := f"site-{number}", Role.TRUSTED)
            self.learners.append(Scripted(invite, name, self.layout, NUM_CONNECTIONS))
            self.learners[-1].step_s = WAIT_S  # so that no round runs out of time
            self.learners[-1].link_bytes_s = 10**10 // 8
            self.learners[-1].join(self._make_sparse)

    def leave(self) -> None:
        while self.learners:
            self.learners.pop().close()

    def _make_sparse(self, fragment: int) -> None:
        for path in (self.syncer.home / "runs" / RUN / "f" / f"{fragment:02d}").iterdir():
            size = path.stat().st_size
            os.truncate(path, HEADER_BYTES)
            os.truncate(path, size)

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        pids = family_of(self.syncer.pid)
        before, began_s = [process_cpu_s(pid) for pid in pids], time.monotonic()
        yield
        self.wall_s[name] += time.monotonic() - began_s
        deciding_s, *mergers_s = (process_cpu_s(p) - s for p, s in zip(pids, before, strict=True))
        self.cpu_s["decide"] += deciding_s
        self.cpu_s[name] += sum(mergers_s)

    def round(self) -> int:
        """Merge the fragment that is called next, and return its number."""
        while not all(one.calls for one in self.learners):
            for one in self.learners:
                # Steps take no time, so they would pile up while a slow merge delays the call.
                if one.step < one.num_sent + self.layout.num_fragments + 1:
                    one.train()
            with suppress(TimeoutError):  # not every step brings a call
                for one in self.learners:
                    while not one.calls:
                        one.hear(0.5 if self.learners[0].calls else 0.05)
        calls = [one.calls.popleft() for one in self.learners]
        fragment, version = calls[0].fragment, self.learners[0].versions[calls[0].fragment]
        descriptions = [one.next_pseudo_gradient(fragment, calls[0].call) for one in self.learners]

        def send(one: Scripted, values: EncodedPseudoGradient, described: PseudoGradient) -> None:
            one.say(described)
            one.transport.send_tiles(one.own, values.upload(self.layout, fragment, described))

        def commit(one: Scripted, values: EncodedPseudoGradient, described: PseudoGradient) -> None:
            one.commit(described, values)
            while one.versions[fragment] == version:
                one.hear(WAIT_S)

        def fetch(one: Scripted, *_: object) -> None:
            one.fetch(fragment, is_checked=one is self.learners[0])

        parts: dict[str, Callable[..., None]] = {"receive": send, "merge": commit, "serve": fetch}
        for name, part in parts.items():
            with self.part(name):
                list(self.pool.map(part, self.learners, self.pseudo_gradients, descriptions))
        return fragment


def plain_server(home: Path, port: Connection) -> None:
    """Receives tiles and sends as many back, and does nothing else."""
    tls, tile = server_context(home / "server.pem", home / "server.key"), tile_buffer()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port.send(listener.getsockname()[1])
        sock = tls.wrap_socket(listener.accept()[0], server_side=True)
        while count := int.from_bytes(sock.recv(4)):
            for _ in range(count):
                receive(sock, tile)
            for _ in range(count):
                sock.sendall(tile)


def tile_buffer() -> memoryview:
    return memoryview(bytearray(os.urandom(file_bytes("int4", TILE_NUMEL))))


def receive(sock: socket.socket, view: memoryview) -> None:
    while view:
        view = view[sock.recv_into(view) or len(view) :]


@contextmanager
def plain_tls(syncer: ScriptedSyncer) -> Iterator[Callable[[int], float]]:
    """Yields a function that sends this many bytes each way, and returns the server's cost."""
    ours, theirs = multiprocessing.Pipe()
    spawn, tile = multiprocessing.get_context("spawn"), tile_buffer()
    (server := spawn.Process(target=plain_server, args=(syncer.home, theirs), daemon=True)).start()
    plain = socket.create_connection(("127.0.0.1", ours.recv()))

    def cost_s(num_bytes: int) -> float:
        count, before_s = -(-num_bytes // len(tile)), process_cpu_s(server.pid or 0)
        sock.sendall(count.to_bytes(4))
        for _ in range(count):
            sock.sendall(tile)
        for _ in range(count):
            receive(sock, tile)
        return (process_cpu_s(server.pid or 0) - before_s) * num_bytes / (count * len(tile))

    with client_context(syncer.invite.ca_pem).wrap_socket(plain) as sock:
        yield cost_s
    server.kill()


def ping(one: Scripted, stop: threading.Event, pid: int, found: list[tuple[float, float]]) -> None:
    """Time pings, which the control thread answers: on the clock, and in the syncer's CPU
    time, which leaves out waiting for a core.
    """
    clock = (~pid << 3) | 2  # Linux's ID for the CPU time of a process
    while not stop.wait(0.04):
        began_s, began_cpu_s = time.monotonic(), time.clock_gettime(clock)
        one.socket.ping().wait(WAIT_S)
        found.append((time.monotonic() - began_s, time.clock_gettime(clock) - began_cpu_s))


def check(rounds: Rounds, rule: Rule, fragment: int, values: torch.Tensor, version: int) -> None:
    """Merge a fragment's first group of tiles again with torch alone, and compare the bits."""
    use, tiles = kernels, rounds.layout.tiles[fragment]
    tiles = tuple(tile for tile in tiles if tile.group == tiles[0].group)
    pseudo_gradients = [
        TiledPseudoGradient(
            [measure_tile(use, tile, sent.file(tile.size)[0]) for tile in tiles], 1 / rounds.M
        )
        for sent in rounds.pseudo_gradients
    ]
    merged = MergedTiles(use, rule, tiles, pseudo_gradients)
    for index, tile in enumerate(tiles):
        momentum, expected = torch.zeros(tile.size, dtype=torch.bfloat16), torch.zeros(tile.size)
        for _ in range(version):
            expected += merged.step_(index, momentum, OUTER, "int4").file.values()
        if not all(torch.equal(values[e.in_fragment], expected[e.in_tile]) for e in tile.spans):
            raise SystemExit(f"tile {tile.number} of fragment {fragment} differs from torch's")


def measure(syncer: ScriptedSyncer, layout: Layout, M: int, rule: Rule) -> dict[str, Any]:
    rounds, began_s, P = Rounds(syncer, layout, M), time.monotonic(), layout.num_fragments
    rounds.join()
    report: dict[str, Any] = {"mergers": len(family_of(syncer.pid)) - 1}
    report["start"] = {"cost": syncer.cpu_s() / layout.numel * 1e9, "s": time.monotonic() - began_s}
    print(f"version 0 is stored: {rounded(report['start'])}", flush=True)
    stop, pings = threading.Event(), list[tuple[float, float]]()
    pinger = threading.Thread(
        target=ping, args=(rounds.learners[0], stop, syncer.pid, pings), daemon=True
    )
    pinger.start()
    report["rounds"] = []
    with plain_tls(syncer) as plain_cost_s:
        for number in (1, 2):
            rounds.cpu_s.clear()
            rounds.wall_s.clear()
            numel, plain_s = 0, 0.0
            for _ in range(P):
                fragment = rounds.round()
                numel += layout.fragments[fragment].numel
                plain_s += 4 * plain_cost_s(M * bytes_of(layout.tiles[fragment], "int4") // 4)
                print(end=".", flush=True)
            costs = {name: cpu_s / numel * 1e9 for name, cpu_s in rounds.cpu_s.items()}
            costs |= {"all": sum(costs.values()), "plain_tls": plain_s / numel * 1e9}
            found = {"cost": costs, "times_plain_tls": costs["all"] / costs["plain_tls"]}
            found["call_to_download_s"] = {name: s / P for name, s in rounds.wall_s.items()}
            report["rounds"].append(found)
            print(f"\nround {number}: {rounded(found)}", flush=True)
    stop.set()
    pinger.join()
    clock_ms, cpu_ms = ([1e3 * each for each in column] for column in zip(*pings, strict=True))
    report["ping_ms"] = {"median": median(clock_ms), "p99": quantiles(clock_ms, n=100)[98]}
    report["ping_ms"] |= {"max": max(clock_ms), "max_processor": max(cpu_ms)}
    deciding, *mergers = map(peak_bytes, family_of(syncer.pid))
    report["peak_gb"] = {"syncer": deciding / 1e9, "mergers": sum(mergers) / 1e9}

    late, numel = rounds.learners[0], layout.fragments[fragment].numel
    with rounds.part("late"):
        copy = late.transport.download(late.own, layout, fragment, None)
    report["late_join"] = {"cost": rounds.cpu_s["late"] / numel * 1e9}
    report["late_join"]["s_per_fragment"] = rounds.wall_s["late"]
    check(rounds, rule, fragment, copy.values, copy.version)
    del copy

    rounds.leave()
    syncer.signal(signal.SIGKILL)
    began_s = time.monotonic()
    syncer.start()
    report["restart"] = {"listening_s": time.monotonic() - began_s}
    rounds.join()
    report["restart"]["accepted_s"] = time.monotonic() - began_s
    report["restart"]["processor_s"] = process_cpu_s(syncer.pid)
    report["restart"]["read_from_disk_mb"] = disk_reads_bytes(syncer.pid) / 1e6
    for lane in range(report["mergers"]):  # as for real learners, this waits until they are ready
        one = rounds.learners[0]
        one.transport.get(one.own, lane, "f/00/0.step.0", 1 << 10)
    report["restart"]["mergers_ready_s"] = time.monotonic() - began_s
    rounds.cpu_s.clear()
    numel = layout.fragments[rounds.round()].numel
    report["restart"]["merged_s"] = time.monotonic() - began_s
    report["restart"]["first_merge_cost"] = rounds.cpu_s["merge"] / numel * 1e9
    rounds.leave()
    return report


def rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: rounded(each) for name, each in value.items()}
    return [rounded(each) for each in value] if isinstance(value, list) else round(value, 2)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--layers", type=int, default=40, help="each has 306M parameters")
    parser.add_argument("--P", type=int, default=24)
    parser.add_argument("--learners", type=int, default=4)
    parser.add_argument("--rule", choices=["mean", "lifted", "rda"], default="mean")
    parser.add_argument("--quick", action="store_true", help="don't write the results")
    asked = parser.parse_args()
    torch.set_num_threads(1)
    layout, M, P = layout_of(asked.layers, asked.P), asked.learners, asked.P
    protocol = IN_STEP | {"M": M, "P": P, "H": P, "first_H": P}
    settings = {
        "protocol": protocol,
        "uplink": "int4",
        "merge": {"rule": asked.rule},
        "outer": {"lr": OUTER.lr, "momentum": OUTER.momentum, "ramp_merges": 0},
        "service": {"snapshot_every_merges": NEVER, "snapshot_every_s": NEVER},
        "run": {"initialise_s": 3600.0, "max_away_s": 7200.0},
    }
    print(f"{layout.numel / 1e9:.2f} billion parameters, {M} learners, {instructions()}")
    about = {"machine": machine(), "instructions": instructions(), "parameters": layout.numel}
    with ScriptedSyncer(settings, tls=True) as syncer:
        report = rounded(measure(syncer, layout, M, asked.rule))
    for name in ("ping_ms", "peak_gb", "late_join", "restart"):
        print(f"{name}: {report[name]}")
    for what, found, aim in (
        ("times plain TLS", report["rounds"][-1]["times_plain_tls"], COST_AIM),
        ("s until learners are accepted", report["restart"]["accepted_s"], RESTART_AIM_S),
        ("ms for the slowest ping", report["ping_ms"]["max"], STALL_AIM_MS),
    ):
        print(f"{found:g} {what}; aim {aim:g}: {'met' if found <= aim else 'missed'}")
    if not asked.quick:
        case = f"{layout.numel / 1e9:.0f}b-{M}-learners-{asked.rule}"
        write_results("large_syncer", case, about | {"P": P, "M": M, "rule": asked.rule} | report)


if __name__ == "__main__":
    main()
