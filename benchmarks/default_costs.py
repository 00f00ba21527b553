"""The CPU time of a plain install with default settings, at small sizes. Linux only.

    syncer     four scripted learners at three sizes, as a multiple of plain TLS for the same bytes
    adapters   a round of LoRA at 16 sites: rank 8 on every matrix of an 8B Llama
    snapshots  the first two full copies of a run with four learners, as a share of its merging
    late       a learner that joins after 12 rounds, for which the mergers add up the increments
    run        200 steps of 100M in bf16, with two real learners: the syncer from its start to its
               exit, and a learner between joining and the end. Both as multiples of copying the
               merged parameters once in fp32
    tensors    how the cost of joining and of a round grows from 2,500 to 20,000 tensors, with RDA
    pieces     what the costs above are made of: hashing, writing, the kernels, a merge of nothing

The kernels are compiled first, as they are after a machine's first run, and that is timed too.

    python benchmarks/default_costs.py [syncer adapters snapshots late run tensors pieces]
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import count
from multiprocessing.connection import Connection
from pathlib import Path
from statistics import median
from typing import Any

import torch
from _common import RESULTS, instructions, machine, write_results
from _syncer import ScriptedSyncer
from large_run import command, model_of, new_run
from large_syncer import IN_STEP, Rounds, plain_tls, rounded
from torch import nn

import atoll
from atoll.common.store.folder import FolderBlobs
from atoll.common.store.log.chain import tile_digest
from atoll.common.store.log.values import INCREMENTS_AT_ONCE
from atoll.launcher.config.run_folder import RunFolder
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import bytes_of

P, H, STEP_S = 8, 24, 0.2
NUMEL = 1 << 26
"""Far more values than fit into the CPU's cache."""
LOAD_S = 5.0
"""Time for the mergers to change over to the fused kernels, before anything is measured."""


def processor_s() -> float:
    """The time of this process and of its children that have ended."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def compile_s() -> float:
    before_s = processor_s()
    subprocess.run([sys.executable, "-c", "import atoll.tensors.fused_loops"], check=True)
    return processor_s() - before_s


def cost_of(work: Callable[[], object]) -> float:
    """CPU seconds per 10^9 values, for work on `NUMEL` values."""
    costs = []
    for _ in range(9):
        began_s = time.process_time()
        work()
        costs.append((time.process_time() - began_s) / NUMEL * 1e9)
    return median(costs)


def copy_cost() -> float:
    """CPU seconds for copying 10^9 fp32 values."""
    source, target = torch.ones(NUMEL), torch.ones(NUMEL)
    return cost_of(lambda: target.copy_(source))


# ---------------------------------------------------------------- scripted learners


def layout_with(shapes: list[tuple[int, int]]) -> Layout:
    return Layout.from_specs([TensorSpec(f"t{n}", s, "matrix") for n, s in enumerate(shapes)], P)


@contextmanager
def scripted(layout: Layout, M: int) -> Iterator[Rounds]:
    """A run that is past its first rounds. Its settings only keep the learners in step."""
    settings = {
        "protocol": IN_STEP | {"M": M, "P": P, "H": H, "first_H": H},
        "uplink": "int4",
        "merge": {"rule": "mean"},
        "run": {"initialise_s": 3600.0, "max_away_s": 7200.0},
    }
    with ScriptedSyncer(settings, tls=True) as syncer:
        rounds = Rounds(syncer, layout, M)
        rounds.join()
        for learner in rounds.learners:
            learner.step_s = 5.0  # with the rig's 600 s, so many steps wouldn't be credible
        for _ in range(2):
            round_s(rounds)
            time.sleep(LOAD_S / 2)
        round_s(rounds)
        yield rounds
        rounds.leave()


def round_s(rounds: Rounds) -> float:
    """Merge every fragment once. Returns the syncer's CPU time."""
    before_s = rounds.syncer.cpu_s()
    for _ in range(P):
        rounds.round()
    return rounds.syncer.cpu_s() - before_s


def measure_syncer() -> dict[str, Any]:
    report = {}
    for num_matrices in (16, 80, 240):
        layout = layout_with([(1280, 1024)] * num_matrices)
        num_bytes = 4 * sum(bytes_of(tiles, "int4") for tiles in layout.tiles)
        num_rounds, ours_s, plain_s = max(3, 240 // num_matrices), 0.0, 0.0
        with scripted(layout, 4) as rounds, plain_tls(rounds.syncer) as plain_cost_s:
            for _ in range(num_rounds):
                ours_s += round_s(rounds)
                plain_s += plain_cost_s(num_bytes)
        cost = ours_s / num_rounds / layout.numel * 1e9
        report[f"{layout.numel / 1e6:.0f}m"] = {"cost": cost, "times_plain_tls": ours_s / plain_s}
    return report


def measure_adapters() -> dict[str, Any]:
    sizes = [(4096, 4096)] * 2 + [(4096, 1024)] * 2 + [(4096, 14336)] * 2 + [(14336, 4096)]
    layout = layout_with([shape for a, b in 32 * sizes for shape in ((8, a), (b, 8))])
    with scripted(layout, 16) as rounds:
        return {"round_s": median(round_s(rounds) for _ in range(5))}


def measure_snapshots() -> dict[str, Any]:
    layout, times_s = layout_with([(1280, 1024)] * 80), []
    with scripted(layout, 4) as rounds:
        while rounds.syncer.status()["counts"]["snapshots"] < 2:
            before_s = rounds.syncer.cpu_s()
            round_s(rounds)
            _wait_until_idle(rounds.syncer)
            times_s.append(rounds.syncer.cpu_s() - before_s)
    num_rounds, merging_s = 3 + len(times_s), median(times_s)
    folding_s = sum(each - merging_s for each in times_s if each > 1.5 * merging_s)
    return {"rounds": num_rounds, "share": folding_s / (num_rounds * merging_s)}


def measure_late() -> dict[str, Any]:
    layout = layout_with([(1280, 1024)] * 80)
    with scripted(layout, 4) as rounds:
        late = rounds.learners[0]
        while late.versions[0] < 12:
            round_s(rounds)
        before_s = rounds.syncer.cpu_s()
        for fragment in range(P):
            late.transport.download(late.own, layout, fragment, None)
        cost = (rounds.syncer.cpu_s() - before_s) / layout.numel * 1e9
    return {"rounds": late.versions[0], "cost": cost}


def _wait_until_idle(syncer: ScriptedSyncer) -> None:
    before_s = -1.0
    while (now_s := syncer.cpu_s()) > before_s + 0.03:
        before_s = now_s
        time.sleep(0.1)


# ---------------------------------------------------------------- real learners


def many_tensors(num_tensors: int) -> nn.Module:
    torch.manual_seed(0)
    return nn.ParameterList(0.02 * torch.randn(32, 32) for _ in range(num_tensors))


def learn(invite: str, name: str, num_tensors: int, parent: Connection) -> None:
    """As in `large_run.py`, a step adds noise to a quarter of the weights, and then waits."""
    torch.set_num_threads(1)
    model = many_tensors(num_tensors) if num_tensors else model_of(1e8, seed=0)
    weights = [each.detach() for each in model.parameters()]
    began_s, own_s, step = processor_s(), 0.0, 0
    with atoll.join(model, invite=invite, name=name) as learner:
        joined_s, is_on = processor_s(), True
        while is_on:
            before_s, step = time.thread_time(), step + 1
            for each in weights[step % 4 :: 4]:
                each.add_((1e-3 * torch.randn(each.shape[-1])).to(each.dtype))
            own_s += time.thread_time() - before_s
            time.sleep(STEP_S)
            is_on = learner.step(tokens=1000)
        report = {"join_s": joined_s - began_s, "train_s": processor_s() - joined_s - own_s}
        numel = sum(each.numel() for each in weights)
        parent.send(report | {"rounds": learner.version / P, "numel": numel})


def whole_run(num_steps: int, num_tensors: int = 0) -> dict[str, float]:
    """The metrics of the first of two learners, and of the syncer. Each takes `num_steps`."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-"))) / "reef"
        new_run(folder, num_steps=2 * num_steps)
        if num_tensors:
            with (folder / "reef.toml").open("a") as run_file:
                run_file.write('[merge]\nrule = "rda"\n')
        syncer = subprocess.Popen(command("syncer", folder), stdout=subprocess.DEVNULL)
        stack.callback(syncer.kill)
        spawn, pipes = multiprocessing.get_context("spawn"), []
        for name in ("a", "b"):
            ours, theirs = spawn.Pipe()
            arguments = (str(RunFolder(folder).invite), name, num_tensors, theirs)
            (child := spawn.Process(target=learn, args=arguments)).start()
            stack.callback(child.kill)
            theirs.close()
            pipes.append(ours)
        report: dict[str, float] = [pipe.recv() for pipe in pipes][0]  # noqa: RUF015
        _, syncer.returncode, usage = os.wait4(syncer.pid, 0)  # this includes its children
        disk_bytes = sum(path.stat().st_size for path in (folder / "state").rglob("*"))
    return report | {"syncer_s": usage.ru_utime + usage.ru_stime, "disk_bytes": disk_bytes}


def measure_run() -> dict[str, Any]:
    copy, found = copy_cost(), whole_run(200)
    copy_s = (copy + copy_cost()) / 2 * found["rounds"] * found["numel"] / 1e9
    return {
        "copy_cost": copy,
        "rounds": found["rounds"],
        "syncer_s": found["syncer_s"],
        "syncer_times_copy": found["syncer_s"] / copy_s,
        "learner_s": found["train_s"],
        "learner_times_copy": found["train_s"] / copy_s,
        "disk_times_weights": found["disk_bytes"] / (2 * found["numel"]),
    }


def measure_tensors() -> dict[str, Any]:
    report = {}
    for num_tensors in (2_500, 20_000):
        found = whole_run(60, num_tensors)
        report[str(num_tensors)] = {
            "join_s": found["join_s"],
            "learner_round_s": found["train_s"] / found["rounds"],
            "rounds": found["rounds"],
            "syncer_s": found["syncer_s"],
        }
    return report


# ---------------------------------------------------------------- pieces


def measure_pieces() -> dict[str, Any]:
    """Costs per 10^9 parameters of single operations, without any of Atoll around them."""
    from atoll.tensors import fused  # not before its compilation was timed

    shard = torch.randn(NUMEL)
    model, staged = shard.bfloat16(), shard.bfloat16()
    full, increment = TileFile.of("fp32", shard), TileFile.of("int4", shard)
    terms = [(increment, 1.0)]

    def kernels_of_a_round() -> None:
        fused.cut_(model, shard, increment, 0)
        fused.install_(staged, shard, 2 * terms, 0, shard)  # the increment, less its own cut
        fused.add_(shard, terms)

    def between_steps() -> None:
        staged.copy_(model)
        model.add_(staged, alpha=1e-3)

    with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
        blobs, names = FolderBlobs(Path(folder)), map(str, count())
        costs = {
            "copy": copy_cost(),
            "hash_full_copy": cost_of(lambda: tile_digest(full.body)),
            "write_full_copy": cost_of(lambda: blobs.create(next(names), full.body)),
            "hash_increment": cost_of(lambda: tile_digest(increment.body)),
            "add_increment": cost_of(lambda: fused.add_(shard, INCREMENTS_AT_ONCE * terms))
            / INCREMENTS_AT_ONCE,
            "learner_kernels": cost_of(kernels_of_a_round),
            "learner_between_steps": cost_of(between_steps),
        }
    with scripted(layout_with([(32, 32)] * P), 4) as rounds, plain_tls(rounds.syncer) as tls_s:
        costs["tls_both_ways"] = median(tls_s(len(increment.raw)) for _ in range(9)) / NUMEL * 1e9
        empty_merge_s = sum(round_s(rounds) for _ in range(10)) / (10 * P)
    return costs | {"empty_merge_ms": 1e3 * empty_merge_s}


PARTS = {
    "syncer": measure_syncer,
    "adapters": measure_adapters,
    "snapshots": measure_snapshots,
    "late": measure_late,
    "run": measure_run,
    "tensors": measure_tensors,
    "pieces": measure_pieces,
}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("parts", nargs="*", help="the results of the other parts are kept")
    parts = parser.parse_args().parts
    torch.set_num_threads(1)
    earlier = RESULTS / "default_costs-plain-install.json"
    report: dict[str, Any] = json.loads(earlier.read_text()) if parts and earlier.exists() else {}
    report = {"machine": machine(), "instructions": instructions()} | report
    with tempfile.TemporaryDirectory(prefix="atoll-") as cache:
        os.environ["NUMBA_CACHE_DIR"] = cache
        report["compile_s"] = round(compile_s(), 1)
        for name in parts or PARTS:
            report[name] = rounded(PARTS[name]())
            print(name, json.dumps(report[name]), flush=True)
    write_results("default_costs", "plain-install", report)


if __name__ == "__main__":
    main()
