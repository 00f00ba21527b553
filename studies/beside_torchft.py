"""Compares with torchft what happens when one of two replicas is killed.

    python studies/beside_torchft.py [--kills 5]

It measures how long the other replica stops, and how long it takes until the killed one is back.
Model, pace, H and machine are the same in both runs, which take place one after the other:

* torchft's DiLoCo over Gloo, with its lighthouse, and a torchrun per replica that restarts it;
* `atoll up`, whose learners also start from scratch.

A replica that was killed (with SIGKILL) is back when the whole model contains work that it did
afterwards. torchft synchronises the whole model at once. For Atoll, that work has to be merged into
every fragment. torchft gets an environment of its own, `build/torchft`.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from typing import Any

from atoll.core.effects import Merge
from atoll.core.events import Boundary, Merged
from atoll.demo.chaos.campaign import Campaign
from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.faults import Struck
from atoll.demo.file import read_demo_file
from atoll.observe.tape.read import Tapes, read_tapes
from atoll.runs.run_folder import free_port
from common import write_results

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "benchmarks"))
from _common import machine  # noqa: E402
from _growth import children_of  # noqa: E402
from _torchft import VERSION, install  # noqa: E402

RUN_FILE = ROOT / "configs" / "storms" / "micro-2.toml"
REPLICA = Path(__file__).with_name("_torchft_replica.py")
Life = tuple[str, int]
"""Learner and incarnation."""
SETTLE_S = 30.0
BETWEEN_S = 40.0
LIMIT_S = 300.0


@dataclass(frozen=True)
class Kill:
    """The cost of one kill, in seconds."""

    survivor_stood_still_s: float
    """The longest time between two steps of the survivor, minus the usual time of a step."""
    back_after_s: float
    """From the kill until the whole model contained work that the killed replica did afterwards."""
    longest_before_s: float
    """The same as the first, in the half minute before the kill: what the machine alone causes."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=5)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="atoll-torchft-") as folder:
        home = Path(folder)
        python = install()
        kills = {
            "torchft": of_torchft(python, home, arguments.kills),
            "atoll": of_atoll(home / "atoll", arguments.kills),
        }
    run = read_demo_file(RUN_FILE)
    settings = {"H": run.syncer.protocol.H, "min_step_s": run.local.min_step_s, "replicas": 2}
    report = {
        "machine": machine(),
        "torch": version("torch"),
        "torchft": VERSION,
        "settings": settings,
        **{f"{name}_kills": [vars(kill) for kill in of_side] for name, of_side in kills.items()},
    }
    write_results("beside_torchft", report)
    for name, of_side in kills.items():
        print(
            f"{name}: survivor stood still {spread(k.survivor_stood_still_s for k in of_side)}, "
            f"before the kill {spread(k.longest_before_s for k in of_side)}, "
            f"killed one back after {spread(k.back_after_s for k in of_side)}"
        )
    return 0


def spread(seconds: Iterable[float]) -> str:
    """Median and range."""
    known = sorted(seconds)
    return f"{statistics.median(known):.1f} s ({known[0]:.1f} to {known[-1]:.1f})"


# ---------------------------------------------------------------- torchft


def of_torchft(python: Path, home: Path, num_kills: int) -> list[Kill]:
    """Kill replica 1 several times. Replica 0 survives."""
    port = free_port()
    lighthouse = [str(python.with_name("torchft_lighthouse")), "--min_replicas", "1"]
    lighthouse += ["--bind", f"127.0.0.1:{port}", "--join_timeout_ms", "10000"]
    environment = {**os.environ, "TORCHFT_LIGHTHOUSE": f"http://127.0.0.1:{port}"}
    environment |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    lines = [home / f"replica-{number}.jsonl" for number in range(2)]
    with started(lighthouse, home / "lighthouse.log", environment):
        commands = [torchrun(python, RUN_FILE, number, lines[number]) for number in range(2)]
        logs = [home / f"replica-{number}.log" for number in range(2)]
        with (
            started(commands[0], logs[0], environment),
            started(commands[1], logs[1], environment) as runner,
        ):
            wait_until(lambda: together_since(lines[0], 0.0) is not None, logs[0])
            return [kill_of_torchft(runner, lines, logs[0]) for _ in range(num_kills)]


def kill_of_torchft(runner: subprocess.Popen[bytes], lines: list[Path], log: Path) -> Kill:
    time.sleep(SETTLE_S)
    worker = children_of(runner.pid)[0]
    killed_s = time.monotonic()
    os.kill(worker, signal.SIGKILL)
    wait_until(lambda: together_since(lines[1], killed_s) is not None, log)
    back_s = together_since(lines[1], killed_s)
    assert back_s is not None, "it was waited for"
    time.sleep(SETTLE_S)
    ends = [each["ended_s"] for each in records(lines[0])]
    return kill_of(ends, (killed_s, back_s), round(back_s - killed_s, 2))


def torchrun(python: Path, run_file: Path, number: int, lines: Path) -> list[str]:
    command = [str(python), "-m", "torch.distributed.run", "--nnodes", "1", "--nproc-per-node", "1"]
    command += ["--master-port", str(free_port()), "--max-restarts", "100"]
    return [*command, str(REPLICA), str(run_file), str(number), str(lines)]


def together_since(lines: Path, since_s: float) -> float | None:
    """When both replicas first synchronised after `since_s`; None if they haven't yet."""
    last = None
    for each in records(lines):
        fresh = each["began_s"] > since_s
        if fresh and last is not None and each["synced"] > last and each["replicas"] == 2:
            return float(each["ended_s"])
        last = each["synced"] if fresh else None
    return None


def kill_of(ends: list[float], window: tuple[float, float], back_after_s: float) -> Kill:
    """`ends` is when the survivor's steps ended, `window` is from the kill to the return."""
    from_s, to_s = window
    usual_s = statistics.median(b - a for a, b in pairwise(ends))
    during = [b - a for a, b in pairwise(ends) if b >= from_s and a <= to_s]
    before = [b - a for a, b in pairwise(ends) if from_s - SETTLE_S <= a and b < from_s]
    still_s, before_s = max(during) - usual_s, max(before, default=usual_s) - usual_s
    return Kill(round(still_s, 2), back_after_s, round(before_s, 2))


def records(lines: Path) -> list[dict[str, Any]]:
    if not lines.exists():
        return []
    found = []
    for line in lines.read_text().splitlines():
        with suppress(ValueError):  # the last line of a replica that was killed
            found.append(json.loads(line))
    return found


# ---------------------------------------------------------------- Atoll


def of_atoll(folder: Path, num_kills: int) -> list[Kill]:
    """Kill a learner of `atoll up` as often, at the same intervals."""
    run = read_demo_file(RUN_FILE)
    faults = [
        TimedFault(SETTLE_S + n * (SETTLE_S + BETWEEN_S), "kill", "site-1")
        for n in range(num_kills)
    ]
    minutes = (faults[-1].at_s + SETTLE_S + BETWEEN_S) / 60
    campaign = Campaign(folder, run, faults, minutes)
    for _ in campaign.run():
        pass
    tapes, began_s = read_tapes(campaign.session.folder.tapes), campaign.session.launch.began_s
    first_merges_s = first_merges_of(tapes, began_s)
    ends = boundaries_of(tapes, began_s, "site-0")
    kills = []
    for struck in campaign.injector.struck:
        back_s = back_of(struck, first_merges_s, run.syncer.protocol.P)
        window = (struck.done_s, back_s)
        kills.append(kill_of(ends, window, round(back_s - struck.done_s, 2)))
    return kills


def first_merges_of(tapes: Tapes, began_s: float) -> dict[Life, dict[int, float]]:
    """When each life's work was first merged into each fragment."""
    orders: dict[tuple[int, int], Merge] = {}
    merges: dict[Life, dict[int, float]] = {}
    for clock_s, entry in tapes.of_syncer():
        at_s, event = clock_s - began_s, entry.event
        if isinstance(event, Merged):
            for part in orders.pop((event.fragment, event.version)).contributions:
                life = (part.cut.id.learner, part.cut.id.incarnation)
                merges.setdefault(life, {}).setdefault(event.fragment, at_s)
        for effect in entry.effects:
            if isinstance(effect, Merge):
                orders[effect.fragment, effect.version] = effect
    return merges


def back_of(struck: Struck, first_merges_s: dict[Life, dict[int, float]], P: int) -> float:
    """When every fragment contained work of the life after the kill."""
    later = [life for life in first_merges_s if life[0] == struck.who]
    life = min(life for life in later if life[1] > struck.incarnation)
    assert len(first_merges_s[life]) == P, "its work came into every fragment before the next kill"
    return max(first_merges_s[life].values())


def boundaries_of(tapes: Tapes, began_s: float, learner: str) -> list[float]:
    """When each step of a learner ended, according to its tape."""
    steps = {
        entry.event.tokens: entry.now_s + tape.header.clock_s - began_s
        for tape in tapes.tapes
        for entry in (tape.entries() if tape.party == learner else ())
        if isinstance(entry.event, Boundary)
    }
    return sorted(steps.values())


# ---------------------------------------------------------------- processes


@contextmanager
def started(command: list[str], log: Path, environment: dict[str, str]) -> Any:
    """Start a process. At the end, kill it and its children."""
    with log.open("ab") as out:
        process = subprocess.Popen(
            command, stdout=out, stderr=out, env=environment, start_new_session=True
        )
    try:
        yield process
    finally:
        for pid in [*children_of(process.pid), process.pid]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait()


def wait_until(condition: Any, log: Path) -> None:
    until_s = time.monotonic() + LIMIT_S
    while not condition():
        if time.monotonic() > until_s:
            tail = "\n".join(log.read_text(errors="replace").splitlines()[-20:])
            raise SystemExit(f"torchft took more than {LIMIT_S:.0f} s. The end of {log}:\n{tail}")
        time.sleep(0.2)


if __name__ == "__main__":
    sys.exit(main())
