"""Is a second machine worth it? Atoll beside DDP, FSDP2 and torchft, over slow links.

    python benchmarks/beside_others.py [--seeds 2] [--jobs 1] [--cases "20 Mbit/s" ...] [--report]

It needs Linux, root, iproute2 and `pip install '.[plots]'`, and takes two hours for each seed.
`--jobs` runs several at once. Two cores manage three; with five, some took 10% longer.
`--report` only prints and draws.
torchft is installed into `build/torchft`. Each result is saved at once, so after Ctrl-C the same
command continues. Delete the file in `results/` to start over.

Two sites are processes in two network namespaces. Atoll's syncer and torchft's lighthouse run at
the first site. Every method trains the same new model on the same number of tokens, with the same
optimizer and schedule (`_methods.py`). Steps are paced, so the cores aren't the limit. The clock
starts when both sites are connected.

DDP, FSDP2 and torchft wait for each other, so a link changes how long their steps take, but not
what they compute. They train in full on the fastest link and with the kill. In other cases a short
run measures their speed, and the losses are those of the full run. `--whole` trains in full
everywhere. Atoll always does, because its model depends on the link.

Two cases are twins of a large model whose steps take 2 s, as in `twin.py`: the link is slowed until
sending the small model takes as many steps as sending the large one would.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from dataclasses import dataclass
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from platform import python_version
from statistics import fmean
from typing import Any

import _torchft

if __name__ == "__main__" and not find_spec("torchft") and "--report" not in sys.argv:
    os.execv(python := str(_torchft.install()), [python, *sys.argv])

import torch
from _beside_report import report
from _common import RESULTS, instructions, machine
from _link import ADDRESSES, End, link
from _methods import (
    BATCH_SIZE,
    DATA,
    LIGHTHOUSE_PORT,
    METHODS,
    MODEL,
    NUM_SNAPSHOTS,
    H,
    Site,
    train,
    wait_until,
)

from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.step import evaluate

STEP_S, LARGE_STEP_S = 0.25, 2.0
NUM_PARAMS = build_model(MODEL, 0).num_params
RUN_STEPS, SHORT_STEPS = 50 * H, 6 * H
"""Summed over the sites. The first third of a short run isn't timed: TCP is still speeding up."""
KILL_AT, AWAY_S = 0.42, 10.0
HELD_OUT_ROWS = 256
EMBEDDING = "model.embed_tokens.weight"
FILE = RESULTS / "beside_others.json"
ONE, OURS = "one machine", "Atoll"
forks = multiprocessing.get_context("forkserver")
forks.set_forkserver_preload(["_methods"])


@dataclass(frozen=True)
class Case:
    """A link, and what is wrong with the second site."""

    mbit_s: int
    round_trip_ms: int = 0
    trouble: str = ""
    billions: int = 0
    """For a twin, the large model's parameters."""

    def __str__(self) -> str:
        twin = f"twin of {self.billions}B" if self.billions else ""
        delay = f"{self.round_trip_ms} ms" if self.round_trip_ms else ""
        return ", ".join(filter(None, [f"{self.mbit_s:,} Mbit/s", delay, self.trouble, twin]))

    @property
    def shaped_mbit_s(self) -> float:
        """The speed that the link between the namespaces gets."""
        if not self.billions:
            return self.mbit_s
        return self.mbit_s * NUM_PARAMS / (1e9 * self.billions) * LARGE_STEP_S / STEP_S

    def short_steps(self, method: str) -> int:
        """The length of a run that only measures the speed."""
        if self.billions and method in ("DDP", "FSDP2"):
            return 2 * NUM_SNAPSHOTS  # each of their steps takes 20 s or more
        return SHORT_STEPS


RATES = (10_000, 1_000, 100, 20)
FASTEST, SLOW, KILL = Case(10_000), Case(1_000, 0, "half speed"), Case(1_000, 0, "a kill")
TWINS = Case(100, billions=1), Case(1_000, billions=8)
CASES = [*(Case(rate, delay) for delay in (0, 50) for rate in RATES), SLOW, KILL, *TWINS]


def measure(method: str, case: Case, seed: int, is_whole: bool) -> dict[str, Any]:
    """One run. Its `times_s` and `losses` are those of the shared model, at equal distances."""
    run_steps = RUN_STEPS if is_whole else case.short_steps(method)
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-beside-")))
        ends = stack.enter_context(link(case.shaped_mbit_s, case.round_trip_ms))
        if command := coordinator(method, ends[0], home, run_steps):
            log = stack.enter_context((home / "log-coordinator").open("w"))
            beside = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(beside.kill)
        kill_at = KILL_AT if case == KILL else 0.0
        step_times_s = STEP_S, STEP_S * (2 if case == SLOW else 1)
        sites = [
            Site(method, number, ends[number], home, seed, step_times_s[number], run_steps, kill_at)
            for number in range(METHODS[method].num_sites)
        ]
        began_s, load = supervise(sites, may_die=case == KILL)
        found: dict[str, Any] = {"method": method, "case": str(case), "seed": seed}
        found |= {"steps": run_steps, "load": round(load, 1), "python": python_version()}
        found |= {"share_merged": METHODS[method].share_merged}
        found |= {"sent_mb": round(ends[1].sent_bytes() / 1e6, 1), "times_s": [], "losses": []}
        model = build_model(MODEL, seed)
        for path in sorted(home.glob("snapshot-*-0")):
            at_s, weights = torch.load(path)
            if method == "FSDP2":
                others = torch.load(path.with_name(f"{path.name[:-1]}1"))[1]
                weights = {name: torch.cat([each, others[name]]) for name, each in weights.items()}
            found["times_s"].append(round(at_s - began_s, 2))
            if is_whole:
                model.load_state_dict(weights | {"lm_head.weight": weights[EMBEDDING]})
                loss = evaluate(model, DATA.held_out, 1, HELD_OUT_ROWS)
                found["losses"].append(round(loss, 4))
        return found


def coordinator(method: str, end: End, home: Path, run_steps: int) -> list[str]:
    """The command that runs beside the first site, if the method needs one."""
    if method == OURS:
        atoll = sys.executable, "-m", "atoll"
        options = "--address", ADDRESSES[0], "--steps", run_steps
        init = end.command(*atoll, "init", home / "run", *options)
        subprocess.run(init, check=True, stdout=subprocess.DEVNULL)
        return end.command(*atoll, "syncer", home / "run")
    if "DiLoCo" in method:
        documented = "--min_replicas", 1, "--quorum_tick_ms", 100, "--join_timeout_ms", 10_000
        lighthouse = Path(sys.executable).with_name("torchft_lighthouse")
        return end.command(lighthouse, *documented, "--bind", f"0.0.0.0:{LIGHTHOUSE_PORT}")
    return []


def supervise(sites: list[Site], may_die: bool) -> tuple[float, float]:
    """Run the sites until the first is done. Returns when they began, and the machine's load."""
    processes = [forks.Process(target=train, args=(site,)) for site in sites]
    loads, back_s = [], 0.0

    def have(name: str, these: list[Site]) -> bool:
        nonlocal back_s, may_die
        loads.append(os.getloadavg()[0])
        if dead := [n for n, each in enumerate(processes) if each.exitcode is not None]:
            if not may_die:
                said = sites[dead[0]].file("log").read_text(errors="replace")
                raise RuntimeError(f"a site of {sites[0].method} has failed:\n{said[-3000:]}")
            back_s = back_s or time.monotonic() + AWAY_S
            if time.monotonic() > back_s:
                may_die = False
                for number in dead:
                    processes[number] = forks.Process(target=train, args=(sites[number],))
                    processes[number].start()
        return all(site.file(name).exists() for site in these)

    for each in processes:
        each.start()
    try:
        wait_until(lambda: have("ready", sites))
        (sites[0].home / "go").touch()
        began_s = time.monotonic()
        wait_until(lambda: have("done", sites))
        return began_s, fmean(loads)
    finally:
        for each in processes:
            each.kill()
            each.join()


def wanted(num_seeds: int, all_whole: bool) -> list[tuple[str, Case, int, bool]]:
    """Every run, seed by seed, and the hardest cases first."""
    runs, cases = [], [FASTEST, *reversed(CASES[1:])]
    for seed in range(num_seeds):
        cells = [(ONE, FASTEST), *((m, case) for case in cases for m in METHODS if m != ONE)]
        for method, case in cells:
            is_whole = all_whole or method == OURS or case in (FASTEST, KILL)
            runs.append((method, case, seed, is_whole))
    return runs


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--jobs", type=int, default=1)
    parser.add_argument("--cases", nargs="+", choices=[*map(str, CASES)], metavar="CASE")
    parser.add_argument("--whole", action="store_true")
    parser.add_argument("--report", action="store_true")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    paths = str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))  # for the fork server
    saved: dict[str, Any] = json.loads(FILE.read_text()) if FILE.exists() else {"runs": []}
    runs = saved["runs"]
    have = {(run["method"], run["case"], run["seed"], bool(run["losses"])) for run in runs}
    missing = [
        (method, case, seed, is_whole)
        for method, case, seed, is_whole in wanted(arguments.seeds, arguments.whole)
        if not {(method, str(case), seed, is_whole), (method, str(case), seed, True)} & have
        and (not arguments.cases or case == FASTEST or str(case) in arguments.cases)
    ]
    if missing and not arguments.report:
        if os.geteuid():
            raise SystemExit("network namespaces need root: run this with sudo")
        os.nice(-10)  # so that other programs delay no step; pacing limits what this takes
        about = machine() | {"instructions": instructions(), "torch": version("torch")}
        about |= {"torchft": _torchft.VERSION, "step_s": STEP_S, "jobs": arguments.jobs}
        about |= {"parameters": NUM_PARAMS}
        about |= {"step_tokens": BATCH_SIZE * MODEL.context}
        pool = ThreadPoolExecutor(arguments.jobs)
        try:
            for done in as_completed(pool.submit(measure, *each) for each in missing):
                runs.append(run := done.result())
                lines = ",\n".join(map(json.dumps, runs))
                new = FILE.with_suffix(".new")
                new.write_text(f'{{"about": {json.dumps(about)}, "runs": [\n{lines}\n]}}\n')
                new.replace(FILE)
                print("{method}, {case}, seed {seed}: load {load}".format(**run), flush=True)
        finally:
            pool.shutdown(cancel_futures=True)
    report([run for run in runs if run["seed"] < arguments.seeds], [*map(str, CASES)])


if __name__ == "__main__":
    main()
