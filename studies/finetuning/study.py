"""Measures how much worse fine-tuning at several sites is, with real pretrained models.

    python studies/finetuning/study.py --queue    # do all runs that are missing
    python studies/finetuning/study.py --dry      # only list them
    python studies/finetuning/report.py           # write the results into README.md

You can stop or kill the queue at any time: the same command continues the run that it was at. Only
start one process at a time.
"""

from __future__ import annotations

import argparse
import platform
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from finetuning.models import load
from finetuning.orders import Order, orders_of_one, orders_of_sites, with_looks
from finetuning.plan import QUEUE
from finetuning.runs import Results, Row, Run
from finetuning.sites import FINAL_WINDOWS, GLANCE_WINDOWS, Training

HERE = Path(__file__).resolve().parent
UNFINISHED = HERE.parents[1] / "runs" / "finetuning"
SAVE_EVERY_S = 300.0
SAVE_SHARE = 0.05
"""Saving takes no more than this share of the time."""


def main() -> int:
    """Do the runs that are missing, or list them."""
    arguments = _arguments()
    results = Results()
    for run in QUEUE:
        if results.has(run):
            continue
        say(run.name)
        if arguments.queue:
            row = finish(*begin(run), UNFINISHED / f"{run.name}.pt")
            results.save(row)
            say(f"  loss {row.loss:.4f}, {sum(row.cpu_s.values()):.0f} CPU seconds")
    return 0


def begin(run: Run) -> tuple[Training, list[Order]]:
    """Prepare a run. Returns its tensors, and the orders for them."""
    model, texts = load(run)
    training = Training(run, model, texts)
    looks = [*[GLANCE_WINDOWS] * (run.num_looks - 1), FINAL_WINDOWS]
    if run.method != "merged":
        return training, with_looks(orders_of_one(run.num_steps), looks)
    numels = tuple(each.numel for each in training.layout.fragments)
    orders = orders_of_sites(run.syncer(), run.num_steps, numels, run.seed)
    return training, with_looks(orders, looks)


def finish(training: Training, orders: list[Order], file: Path) -> Row:
    """Carry out the remaining orders. `file` is for continuing after a kill."""
    if file.exists() and training.load(file, orders):
        say(f"  continues at {training.position / len(orders):.0%}")
    next_save_s = time.monotonic() + SAVE_EVERY_S
    while training.position < len(orders):
        training.carry_out(orders[training.position])
        if time.monotonic() > next_save_s:
            began_s = time.monotonic()
            training.save(file, orders)
            took_s = time.monotonic() - began_s
            next_save_s = time.monotonic() + max(SAVE_EVERY_S, took_s / SAVE_SHARE)
    file.unlink(missing_ok=True)
    run = training.run
    return Row(
        run,
        tuple(training.looks),
        training.merges,
        {name: round(value, 1) for name, value in training.cpu_s.items()},
        training.texts.digest,
        machine(),
        merge_settings(run) if run.method == "merged" else {},
    )


def merge_settings(run: Run) -> Mapping[str, Any]:
    """All settings of a merge, including defaults, because these may change."""
    settings = run.syncer()
    merge = settings.numbers()["merge"]
    protocol = msgspec.to_builtins(settings.protocol)
    outer = merge.pop("outer")
    return {"protocol": protocol, "merge": merge, "outer": outer, "uplink": settings.uplink}


def machine() -> Mapping[str, str]:
    """The machine and versions behind a result."""
    return {
        "instructions": torch.backends.cpu.get_cpu_capability(),
        "python": platform.python_version(),
        "torch": torch.__version__,
        "threads": str(torch.get_num_threads()),
    }


def say(text: str) -> None:
    """Print a line with the time."""
    print(f"{time.strftime('%H:%M:%S')} {text}", flush=True)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("--queue", action="store_true", help="do all runs that are missing")
    what.add_argument("--dry", action="store_true", help="only list them")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
