"""A real fine-tune over a thin link. How much of a fast link's gain does it keep?

    python benchmarks/thin_finetune.py             # up to an hour on two cores

Two sites fine-tune all of distilgpt2 with Hugging Face's Trainer and its default learning rate,
under `atoll run` and with Atoll's default settings. One is beside the syncer and reads Python's
manual. The other reads Python code, and its link needs 120 steps for a round in int4. That link
follows the site's measured step time, so the result doesn't depend on this machine's speed.

A *gain* is how far the export's loss on held-out text is below the untrained model's. The exit
code is 1 unless the thin link keeps 90% of the gain on both texts. It needs `make setup-extras`.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, median
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1] / "studies"))

import torch
from _common import machine, processor, write_results
from _linked_run import ATOLL, LinkedRun
from transformers import AutoModelForCausalLM, AutoTokenizer

from atoll.demo.chaos.proxy import Shape
from atoll.tensors.sizes import encoded_bytes
from texts import Texts, load_texts

MODEL = "distilbert/distilgpt2"
KINDS = ("manual", "code")
"""The texts of the near site and the far one."""
CONTEXT, NUM_HELD_OUT = 64, 128
SITE = str(Path(__file__).resolve().with_name("_finetune_site.py"))
FIRST_STEP_S = 1.0
"""Assumed until the far site has taken a step."""
LEAST_KEPT = 0.9
LIMIT_S = 7200.0


@torch.no_grad()
def losses(source: str | Path, texts: Texts) -> dict[str, float]:
    """A model's loss on each site's held-out text."""
    model = AutoModelForCausalLM.from_pretrained(source).eval()
    found = {}
    for kind in KINDS:
        batches = torch.split(texts.held_out[kind][:NUM_HELD_OUT], 8)
        found[kind] = fmean(float(model(batch, labels=batch).loss) for batch in batches)
    return found


def train(run: LinkedRun, texts: Texts, site_steps: int, round_steps: int) -> dict[str, Any]:
    """One run. The far site's link needs `round_steps` for a round; 0 means that it is fast."""
    numel = AutoModelForCausalLM.from_pretrained(MODEL).num_parameters()
    round_mbit = 8e-6 * encoded_bytes("int4", numel)
    links = run.open(len(KINDS))

    def shape(step_s: float) -> None:
        if round_steps:
            link = Shape(round_mbit / (round_steps * step_s))
            links.shape([1], link, link)

    shape(FIRST_STEP_S)
    for number, kind in enumerate(KINDS):
        torch.save(texts.train[kind], run.home / f"{kind}.pt")
        trainer = [sys.executable, SITE, MODEL, kind, str(site_steps * len(KINDS))]
        run.start_site(number, [*ATOLL, "run", "--", *trainer])
    statuses, steps_s = [], []
    for status in run.statuses(LIMIT_S):
        statuses.append(status)
        far = status["learners"].get("site1")
        if far and far["step_s"]:
            steps_s.append(far["step_s"])
            shape(median(steps_s[-60:]))
    return {
        "losses": losses(run.export(), texts),
        "steps": [site["step"] for _, site in sorted(statuses[-1]["learners"].items())],
        "sync_interval": median(status["sync_interval"] for status in statuses),
        "step_s": median(steps_s),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=600, help="for each site")
    parser.add_argument("--round-steps", type=int, default=120, help="how thin the link is")
    parser.add_argument("--keep", type=Path, help="an empty folder for the runs and their logs")
    asked = parser.parse_args()
    report: dict[str, Any] = {"machine": machine(), "round_steps": asked.round_steps}
    texts = load_texts(AutoTokenizer.from_pretrained(MODEL).encode, CONTEXT)
    untrained = report["untrained"] = losses(MODEL, texts)
    with tempfile.TemporaryDirectory() as temporary:
        for link, round_steps in (("thin", asked.round_steps), ("fast", 0)):
            home = Path(asked.keep or temporary).resolve() / link
            home.mkdir()
            with ExitStack() as stack:
                report[link] = train(LinkedRun(home, stack), texts, asked.steps, round_steps)
            print(link, json.dumps(report[link]), flush=True)
    thin, fast = report["thin"]["losses"], report["fast"]["losses"]
    kept = {kind: (untrained[kind] - thin[kind]) / (untrained[kind] - fast[kind]) for kind in KINDS}
    print("untrained", json.dumps(untrained), "\nkept", json.dumps(kept))
    write_results("thin-finetune", processor(), report | {"kept": kept})
    return 0 if min(kept.values()) >= LEAST_KEPT else 1


if __name__ == "__main__":
    sys.exit(main())
