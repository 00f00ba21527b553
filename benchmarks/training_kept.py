"""How much of its speed training keeps while Atoll fills a link of 1 Gbit/s.

A model with 25M parameters trains on the CPU with one torch thread: alone, and as the only learner
of a run, in turn (A B A B). H = P = 4 with fp32 and steps of 16 tokens, so nearly every step sends
and receives 25 MB. That is more than the link can carry, and hundreds of times more than in a real
run. `Mbit/s` only count pseudo-gradients and versions.

* busy: training is as fast as possible, and takes a whole core. On a machine with two cores, the
  syncer then takes time from training.
* paced: a step takes at least twice its CPU time, as if an accelerator did the training. The time
  of `learner.step` is added to that, as in `atoll learner`.

It measures this with a link of 1 Gbit/s in each direction and without a limit, with and without
TLS. The aims are for 1 Gbit/s: 95 % kept, or 93 % with TLS, at 900 Mbit/s or more.

This is harder than real training, because the syncer is on the same machine. `busy` is how many
cores were in use, `syncer` and `driver` are the parts of the syncer and of the learner's other
threads. `kept` is the speed with Atoll relative to the speed alone. `kept work` is the same for the
CPU time of the training thread, which hardly depends on other programs.

    python benchmarks/training_kept.py [--quick] [--turns 3] [--seconds 4]
"""

from __future__ import annotations

import argparse
import logging
import os
import time
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

import torch
from _common import machine, write_results
from _syncer import ScriptedSyncer, busy_cores_s

import atoll
from atoll.demo.trainer.data import load_batch, load_sources
from atoll.demo.trainer.model import Decoder, build_model
from atoll.demo.trainer.settings import DataSettings, ModelSettings, OptimizerSettings
from atoll.demo.trainer.step import build_optimizer, train_step
from atoll.learner.learner import Learner

SEED = 0
MODEL = ModelSettings(dim=512, num_layers=8, num_heads=8, context=16)
BATCH_SIZE = 1
PROTOCOL = {"M": 1, "P": 4, "H": 4, "max_staleness": 8, "first_round_s": 60.0}
SETTINGS = {"protocol": PROTOCOL, "uplink": "fp32", "merge": {"downlink_codec": "fp32"}}
LINK_MBIT_S = 1000.0
WARM_STEPS = 4
AIMS = {("1 Gbit/s", "clear"): 0.95, ("1 Gbit/s", "tls"): 0.93}
FULL_MBIT_S = 900.0
PACED_BUSY = 0.5
"""Share of a core that a paced trainer takes."""


@dataclass(frozen=True)
class Stretch:
    """Metrics for some seconds of training."""

    steps_per_s: float
    busy_cores: float
    own_cores: float
    trainer_cores: float

    @property
    def step_cpu_s(self) -> float:
        return self.trainer_cores / self.steps_per_s


@dataclass(frozen=True)
class Row:
    """One kind of trainer and link, over all turns."""

    how: str
    link: str
    security: str
    kept: list[float]
    kept_work: list[float]
    alone_steps_per_s: float
    up_mbit_s: float
    down_mbit_s: float
    merges_per_step: float
    busy_cores: float
    syncer_cores: float
    driver_cores: float


class Trainer:
    """Trains the reference model."""

    def __init__(self) -> None:
        self.model: Decoder = build_model(MODEL, SEED)
        self.optimizer = build_optimizer(self.model, OptimizerSettings(learning_rate=1e-4))
        sources = load_sources(DataSettings(), MODEL.context)
        self.data, self.at = sources.train, 0
        self.min_step_s = 0.0

    def cpu_of_a_step_s(self) -> float:
        for _ in range(WARM_STEPS):
            self.step(None)
        begun_s = time.thread_time()
        for _ in range(WARM_STEPS):
            self.step(None)
        return (time.thread_time() - begun_s) / WARM_STEPS

    def step(self, learner: Learner | None) -> None:
        begin_s = time.monotonic()
        batch = load_batch(self.data, range(self.at, self.at + BATCH_SIZE))
        self.at = (self.at + BATCH_SIZE) % (len(self.data) - BATCH_SIZE)
        loss = train_step(self.model, self.optimizer, batch)
        time.sleep(max(0.0, begin_s + self.min_step_s - time.monotonic()))
        if learner is not None:
            learner.step(tokens=BATCH_SIZE * MODEL.context, loss=loss)

    def run(self, seconds: float, learner: Learner | None = None) -> Stretch:
        for _ in range(WARM_STEPS):
            self.step(learner)
        begun = (time.monotonic(), busy_cores_s(), time.process_time(), time.thread_time())
        steps = 0
        while time.monotonic() < begun[0] + seconds:
            self.step(learner)
            steps += 1
        ended = (time.monotonic(), busy_cores_s(), time.process_time(), time.thread_time())
        took_s, *used = (end - begin for begin, end in zip(begun, ended, strict=True))
        return Stretch(steps / took_s, *(each / took_s for each in used))


@dataclass
class Sums:
    """The syncer's counts during training with Atoll."""

    seconds: float = 0.0
    steps: float = 0.0
    bytes_in: int = 0
    bytes_out: int = 0
    merges: int = 0
    cpu_s: float = 0.0


def train_with_atoll(
    trainer: Trainer, syncer: ScriptedSyncer, seconds: float, sums: Sums
) -> Stretch:
    """Join, train and leave. Only the training is measured."""
    with atoll.join(trainer.model, invite=syncer.invite, name="a") as learner:
        for _ in range(WARM_STEPS):
            trainer.step(learner)
        before, cpu_s, begin_s = syncer.status()["counts"], syncer.cpu_s(), time.monotonic()
        stretch = trainer.run(seconds, learner)
        sums.seconds += time.monotonic() - begin_s
        sums.steps += stretch.steps_per_s * seconds + WARM_STEPS
        after = syncer.status()["counts"]
        sums.cpu_s += syncer.cpu_s() - cpu_s
        for name in ("bytes_in", "bytes_out", "merges"):
            setattr(sums, name, getattr(sums, name) + after[name] - before[name])
    return stretch


def measure(trainer: Trainer, case: tuple[str, str, str], turns: int, seconds: float) -> Row:
    how, link, security = case
    trainer.min_step_s = 0.0
    if how == "paced":
        trainer.min_step_s = trainer.cpu_of_a_step_s() / PACED_BUSY
    mbit_s = LINK_MBIT_S if link == "1 Gbit/s" else None
    kept, kept_work, alone, with_driver, sums = [], [], [], [], Sums()
    with ScriptedSyncer(SETTINGS, tls=security == "tls", mbit_s=mbit_s) as syncer:
        for _ in range(turns):
            alone.append(trainer.run(seconds))
            with_driver.append(train_with_atoll(trainer, syncer, seconds, sums))
            kept.append(with_driver[-1].steps_per_s / alone[-1].steps_per_s)
            kept_work.append(alone[-1].step_cpu_s / with_driver[-1].step_cpu_s)
    row = Row(
        how,
        link,
        security,
        sorted(kept),
        sorted(kept_work),
        median(each.steps_per_s for each in alone),
        sums.bytes_in * 8e-6 / sums.seconds,
        sums.bytes_out * 8e-6 / sums.seconds,
        sums.merges / sums.steps,
        median(each.busy_cores for each in with_driver),
        sums.cpu_s / sums.seconds,
        median(each.own_cores - each.trainer_cores for each in with_driver),
    )
    show(row)
    return row


def show(row: Row) -> None:
    aim = AIMS.get((row.link, row.security))
    middle = median(row.kept)
    is_full = row.up_mbit_s >= FULL_MBIT_S
    verdict = ""
    if aim is not None:
        verdict = f"aim {aim:.0%}: {'met' if middle >= aim else 'missed'}"
        verdict += "" if is_full else f", and the link was not full ({FULL_MBIT_S:.0f} Mbit/s up)"
    kept = f"kept {middle:6.1%} ({row.kept[0]:.1%} to {row.kept[-1]:.1%})"
    case = f"{row.how:5} {row.link:9} {row.security:5}"
    work = f"kept work {median(row.kept_work):6.1%}"
    work += f" ({row.kept_work[0]:.1%} to {row.kept_work[-1]:.1%})"
    print(f"{case} {kept}  {work}   {verdict}")
    print(
        f"{'':21} alone {row.alone_steps_per_s:.2f} steps/s, merges per step "
        f"{row.merges_per_step:.2f}, Mbit/s up {row.up_mbit_s:.0f} down {row.down_mbit_s:.0f}, "
        f"cores: busy {row.busy_cores:.2f} syncer {row.syncer_cores:.2f} "
        f"driver {row.driver_cores:.2f}",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument(
        "--quick", action="store_true", help="one turn, and without writing results"
    )
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=4.0)
    arguments = parser.parse_args()
    turns, seconds = (1, 3.0) if arguments.quick else (arguments.turns, arguments.seconds)
    logging.getLogger("atoll").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    trainer = Trainer()
    report: dict[str, Any] = {"machine": machine(), "seed": SEED, "torch": torch.__version__}
    report |= {"parameters": trainer.model.num_params, "settings": SETTINGS}
    report |= {"step_tokens": BATCH_SIZE * MODEL.context, "cores_allowed": len(cores())}
    print(f"{trainer.model.num_params:,} parameters, {len(cores())} cores")
    report["rows"] = [
        asdict(measure(trainer, (how, link, security), turns, seconds))
        for how, link in (("busy", "1 Gbit/s"), ("paced", "1 Gbit/s"), ("busy", "flat out"))
        for security in ("clear", "tls")
    ]
    if not arguments.quick:
        write_results("training_kept", report["machine"]["processor"], report)


def cores() -> set[int]:
    return os.sched_getaffinity(0)


if __name__ == "__main__":
    main()
