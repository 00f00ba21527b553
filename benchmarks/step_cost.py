"""How long `Learner.step()` takes in a real run with a real syncer process.

* If there is nothing to do: microseconds per call, compared with calls of an empty method. Between
  calls there is about a millisecond of tensor work. Aim: a median of 20 us.
* The same for a learner with two processes, as CPU time. Aim: a median of 300 us.
* With a cut or an install of 32 MiB: compared with the time that torch takes to copy as many bytes.
  Aims: 1.5 times for a cut, 3 times for an install. The first two of each are reported separately,
  because they use new memory.
* The longest call while the syncer is stopped (SIGSTOP), killed (SIGKILL), or behind a link that
  loses everything. Aim: no longer than in undisturbed periods, which alternate with these.

The trainer has one torch thread. The syncer and the link are other processes on the same cores.

    python benchmarks/step_cost.py [--quick]
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any

import torch
from _common import machine, write_results
from _syncer import ScriptedSyncer
from torch import nn

import atoll
from atoll.common.protocol.invite import write_invite
from atoll.launcher.config.ports import free_port
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.tasks import CutOperation, Operation
from atoll.learner.learner import Learner

SEED = 0
QUIET = {"M": 1, "P": 4, "H": 1 << 40}
NOTHING_AIM_US, CUT_AIM, INSTALL_AIM = 20.0, 1.5, 3.0
ISLAND_AIM_US = 300.0
BIG_NUMEL = 8 << 20
SMALL_NUMEL = 1 << 20
FIRST = 2


class Work:
    """Parameters without a real model, and steps that change all of them."""

    def __init__(self, num_fragments: int, fragment_numel: int, work_size: int) -> None:
        rows = [torch.randn(fragment_numel // 1024, 1024) for _ in range(num_fragments)]
        self.model = nn.ParameterList([nn.Parameter(each) for each in rows])
        self._left, self._right = torch.randn(work_size, work_size), torch.randn(work_size)

    @torch.no_grad()
    def compute(self) -> None:
        """Work for about a millisecond, mostly without the interpreter lock."""
        self._left @ self._right
        self._left.sin_()

    @torch.no_grad()
    def change(self) -> None:
        """Read and write every parameter, as an optimizer does."""
        for each in self.model:
            each.add_(1e-6)


class Empty:
    """Stands in for a learner."""

    def step(self, *, tokens: int) -> bool:
        return tokens > 0


class Boundaries:
    """Records the cuts and installs of each step, without changing the learner."""

    def __init__(self) -> None:
        self.seen: list[tuple[int, int]] = []

    def watch(self) -> None:
        carry_out = Operations.carry_out

        def watched(island: Operations, operations: int) -> list[Operation]:
            done = carry_out(island, operations)
            num_cuts = sum(isinstance(operation, CutOperation) for operation in done)
            self.seen.append((num_cuts, len(done) - num_cuts))
            return done

        Operations.carry_out = watched  # type: ignore[method-assign,assignment]

    def last(self) -> tuple[int, int]:
        """The numbers of cuts and installs since the last call."""
        seen, self.seen = self.seen, []
        return sum(cuts for cuts, _ in seen), sum(installs for _, installs in seen)


def call_s(learner: Learner | Empty) -> float:
    begin_s = time.perf_counter()
    learner.step(tokens=1)
    return time.perf_counter() - begin_s


def summary(times_s: Sequence[float], unit: float = 1e6) -> dict[str, float]:
    p99 = quantiles(times_s, n=100)[98] if len(times_s) > 1 else times_s[0]
    plain = {"min": min(times_s), "median": median(times_s), "p99": p99, "max": max(times_s)}
    return {name: round(unit * value, 3) for name, value in plain.items()} | {"count": len(times_s)}


def show(what: str, found: dict[str, float], unit: str, verdict: str = "") -> None:
    columns = "  ".join(f"{name} {found[name]:9.2f}" for name in ("min", "median", "p99", "max"))
    print(f"{what:34} {columns} {unit:6} n {found['count']:6}  {verdict}", flush=True)


def verdict(met: bool, aim: str) -> str:
    return f"aim {aim}: {'met' if met else 'missed'}"


# ------------------------------------------------------------ nothing to do


def nothing_due(num_calls: int) -> dict[str, Any]:
    """Time calls of a learner and of an empty method, in alternating blocks of 500."""
    work = Work(4, SMALL_NUMEL, 512)
    times: dict[str, list[float]] = {"step()": [], "an empty method": []}
    with ScriptedSyncer({"protocol": QUIET}) as syncer:
        learner = atoll.join(work.model, invite=syncer.invite, name="a")
        for _ in range(num_calls // 500):
            for what, one in (("step()", learner), ("an empty method", Empty())):
                for _ in range(500):
                    work.compute()
                    times[what].append(call_s(one))
        learner.close(5.0)
    found = {what: summary(each) for what, each in times.items()}
    for what, each in found.items():
        met = each["median"] <= NOTHING_AIM_US
        text = verdict(met, "median 20 us") if what == "step()" else ""
        show(f"nothing due, {what}", each, "us", text)
    return found


# ------------------------------------------------------------ one of several processes


def in_an_island(num_calls: int) -> list[dict[str, float]]:
    """The same for a learner with two processes, which have to agree at each step."""
    place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    with ScriptedSyncer({"protocol": QUIET}) as syncer, TemporaryDirectory() as folder:
        invite = Path(folder, "run.invite")
        write_invite(invite, syncer.invite)
        command = [sys.executable, __file__, "--join", str(invite), str(num_calls)]
        processes = [
            subprocess.Popen(
                command, env={**os.environ, **place, "RANK": rank}, stdout=subprocess.PIPE
            )
            for rank in ("0", "1")
        ]
        found = [json.loads(process.communicate()[0]) for process in processes]
    for rank, each in enumerate(found):
        text = verdict(each["median"] <= ISLAND_AIM_US, f"median {ISLAND_AIM_US:g} us")
        show(f"nothing due, process {rank} of 2", each, "us cpu", text)
    return found


def one_of_two(invite: str, num_calls: int) -> None:
    """The program of each of the two processes. It prints its timings as JSON."""
    torch.distributed.init_process_group("gloo")
    work, times = Work(4, SMALL_NUMEL, 512), []
    learner = atoll.join(work.model, invite=invite, name="a")
    for _ in range(num_calls):
        work.compute()
        begin_s = time.thread_time()
        learner.step(tokens=1)
        times.append(time.thread_time() - begin_s)
    learner.close(5.0)
    print(json.dumps(summary(times)))
    torch.distributed.destroy_process_group()


# ------------------------------------------------------------ a cut, an install


def with_tensors(num_each: int) -> dict[str, Any]:
    """Time steps with a cut or an install, relative to a copy of as many bytes."""
    boundaries = Boundaries()
    boundaries.watch()
    work = Work(2, BIG_NUMEL, 256)
    source, target = torch.randn(BIG_NUMEL), torch.zeros(BIG_NUMEL)
    ratios: dict[str, list[float]] = {"cut": [], "install": []}
    times: dict[str, list[float]] = {"cut": [], "install": [], "memcpy": []}
    protocol = {"M": 1, "P": 2, "H": 48}
    merge = {"rule": "mean"}  # a slow merge would often end in a step that also has a cut
    with ScriptedSyncer({"protocol": protocol, "merge": merge}) as syncer:
        learner = atoll.join(work.model, invite=syncer.invite, name="a")
        boundaries.last()
        while min(len(each) for each in ratios.values()) < num_each + FIRST:
            work.change()
            time.sleep(0.02)  # stands in for the rest of a step
            copied_s = copy_s(source, target)
            took_s = call_s(learner)
            did = boundaries.last()
            what = {(1, 0): "cut", (0, 1): "install"}.get(did)
            if what is not None:
                ratios[what].append(took_s / copied_s)
                times[what].append(took_s)
                times["memcpy"].append(copied_s)
        learner.close(5.0)
    found: dict[str, Any] = {"bytes": 4 * BIG_NUMEL}
    for what, aim in (("cut", CUT_AIM), ("install", INSTALL_AIM)):
        first, rest = ratios[what][:FIRST], ratios[what][FIRST:]
        found[what] = {"ratio": summary(rest, 1), "first": [round(each, 2) for each in first]}
        found[what]["ms"] = summary(times[what][FIRST:], 1e3)
        text = verdict(median(rest) <= aim, f"median {aim:g}")
        show(f"{what}, 32 MiB, over memcpy", summary(rest, 1), "times", text)
        print(f"{'':34} the first {FIRST}: {', '.join(f'{each:.1f}' for each in first)} times")
    found["memcpy_ms"] = summary(times["memcpy"], 1e3)
    show("memcpy", found["memcpy_ms"], "ms")
    return found


def copy_s(source: torch.Tensor, target: torch.Tensor) -> float:
    begin_s = time.perf_counter()
    target.copy_(source)
    return time.perf_counter() - begin_s


# ------------------------------------------------------------ a syncer in trouble


def in_trouble(turns: int, seconds: float) -> dict[str, Any]:
    """Time calls during each kind of trouble, and for as long before it."""
    work = Work(4, SMALL_NUMEL, 256)
    times: dict[str, list[float]] = {}
    protocol = {"M": 1, "P": 4, "H": 16, "beat_s": 0.5, "silence_s": 2.0, "retry_s": 0.2}
    with ScriptedSyncer({"protocol": protocol}, mbit_s=0.0) as syncer:
        troubles: dict[str, tuple[Callable[[], None], Callable[[], None]]] = {
            "stopped": (
                lambda: syncer.signal(signal.SIGSTOP),
                lambda: syncer.signal(signal.SIGCONT),
            ),
            "link cut": (lambda: syncer.link("cut"), lambda: syncer.link("restore")),
            "killed": (lambda: syncer.signal(signal.SIGKILL), syncer.start),
        }
        learner = atoll.join(work.model, invite=syncer.invite, name="a")
        train(learner, work, 2.0)
        for _ in range(turns):
            for what, (begin, end) in troubles.items():
                times.setdefault(f"before {what}", []).extend(train(learner, work, seconds))
                begin()
                times.setdefault(what, []).extend(train(learner, work, seconds))
                end()
                train(learner, work, 3.0)  # time to recover
        learner.close(5.0)
    return report_trouble(times)


def train(learner: Learner, work: Work, seconds: float) -> list[float]:
    times, until_s = [], time.monotonic() + seconds
    while time.monotonic() < until_s:
        work.change()
        work.compute()
        times.append(call_s(learner))
    return times


def report_trouble(times: dict[str, list[float]]) -> dict[str, Any]:
    found = {what: summary(each, 1e3) for what, each in times.items()}
    quiet_max = max(each["max"] for what, each in found.items() if what.startswith("before"))
    for what, each in found.items():
        met = each["max"] <= quiet_max
        text = "" if what.startswith("before") else verdict(met, f"max {quiet_max:.2f} ms")
        show(f"longest call, {what}", each, "ms", text)
    return found


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--quick", action="store_true", help="few repeats, and without writing results"
    )
    parser.add_argument("--join", nargs=2, metavar=("INVITE", "CALLS"), help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    quick = arguments.quick
    logging.getLogger("atoll").setLevel(logging.ERROR)  # warnings about lost work are expected here
    torch.set_num_threads(1)
    torch.manual_seed(SEED)
    if arguments.join:
        one_of_two(arguments.join[0], int(arguments.join[1]))
        return
    report: dict[str, Any] = {"machine": machine(), "seed": SEED}
    report["nothing_due_us"] = nothing_due(2000 if quick else 20_000)
    report["in_an_island_us"] = in_an_island(1000 if quick else 10_000)
    report["trouble_ms"] = in_trouble(1 if quick else 4, 2.0 if quick else 4.0)
    report["with_tensors"] = with_tensors(5 if quick else 40)
    if not quick:
        write_results("step_cost", report["machine"]["processor"], report)


if __name__ == "__main__":
    main()
