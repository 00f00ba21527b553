"""Is the recipe right at a real batch size? Pre-trains 17M parameters with 32,768 tokens per step.

It first finds the best learning rate for data-parallel training, with AdamW and with Muon. The
sites then train with that same config. `above` is how far their loss ends above the data-parallel
one: 0.01 is 1%. docs/decisions/recipe.md says which results would change a default.

The sites are not Atoll's processes, but one batched model (`lockstep.py`).
"""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from functools import partial

from atoll.core.scaling import MOST_SITES_WITHOUT_MOMENTUM
from atoll.tensors.settings import OUTER_AT_TWO_SITES, OUTER_FOR_RULE
from gpu.cases import PYTHON, Bench, Case, Workspace
from gpu.corpus import SMALL_VOCABULARY
from gpu.lockstep import Setup

LIMIT_S = 300
RATES = (2e-3, 4e-3, 8e-3)
MAX_RATES = 6
COMPARED = [(8, 12, "AdamW"), (8, 12, "Muon"), (2, 12, "AdamW"), (4, 12, "AdamW")]
COMPARED += [(8, 48, "AdamW"), (8, 120, "AdamW")]
"""The number of sites, the steps per round and the sites' optimizer. All combinations would take
twice as long."""


def recipes(M: int) -> dict[str, tuple[str, float, float]]:
    """Each recipe's merge rule, outer learning rate and outer momentum."""
    outer = OUTER_FOR_RULE["lifted"] if M > MOST_SITES_WITHOUT_MOMENTUM else OUTER_AT_TWO_SITES
    return {
        "Atoll": ("lifted", outer.lr, outer.momentum),
        "DiLoCo": ("mean", 0.7, 0.9),
        "IsoLoCo": ("isotropic", 1.8, 0.8),
    }


def run(bench: Bench) -> None:
    usual, compared = Setup(), COMPARED
    if bench.is_small:
        usual = Setup(width=64, layers=1, vocabulary=SMALL_VOCABULARY, steps=36, length=16)
        usual, compared = replace(usual, batch_size=8, is_compiled=False), COMPARED[:2]
    # One process compiles or merges while the others keep the GPU busy.
    at_once = min(4, int(bench.hardware.gpu_gb // 10), bench.hardware.cores // 2)
    best = _tune(bench, usual, at_once)

    cases = []
    for M, H, inner in compared:
        if inner not in best:  # data-parallel training has failed, and that is recorded
            continue
        loss, tuned = best[inner]
        setups = {
            name: replace(tuned, M=M, H=H, rule=rule, outer_lr=lr, momentum=momentum)
            for name, (rule, lr, momentum) in recipes(M).items()
        }
        if (M, H, inner) == compared[0]:
            setups["Atoll without lifting"] = replace(setups["Atoll"], rule="mean")
            setups["Atoll, another seed"] = replace(setups["Atoll"], seed=1)
        cases += [
            _case(f"{inner}, {M} sites, H = {H}, {name}", setup, loss)
            for name, setup in setups.items()
        ]
    bench.run("recipe", cases, at_once)


def _tune(bench: Bench, usual: Setup, at_once: int) -> dict[str, tuple[float, Setup]]:
    """For each optimizer, the lowest data-parallel loss and its setup. If the best learning rate is
    the lowest or the highest so far, the next one is tried too.
    """
    losses = dict[Setup, float]()
    todo = [replace(usual, inner=inner, lr=lr) for lr in RATES for inner in ("AdamW", "Muon")]
    best = dict[str, tuple[float, Setup]]()
    while todo:
        cases = [_case(f"{setup.inner}, data-parallel, lr {setup.lr:g}", setup) for setup in todo]
        losses |= dict.fromkeys(todo, float("inf"))
        for result in replace(bench, only=()).run("recipe", cases, at_once):
            if result["outcome"] == "passed":
                losses[Setup(**result["setup"])] = result["loss"]
        for setup, loss in losses.items():
            if loss < best.get(setup.inner, (float("inf"),))[0]:
                best[setup.inner] = loss, setup
        near = [replace(each, lr=each.lr * by) for _, each in best.values() for by in (0.5, 2)]
        todo = [setup for setup in near if setup not in losses and len(losses) < 2 * MAX_RATES]
    return best


def _case(name: str, setup: Setup, baseline: float | None = None) -> Case:
    return Case(name, partial(_train, setup, baseline), LIMIT_S)


def _train(setup: Setup, baseline: float | None, space: Workspace) -> None:
    space.run(PYTHON, "-m", "gpu.lockstep", json.dumps(asdict(setup)))
    space.result |= json.loads((space.folder / "result.json").read_text())
    if baseline is not None:
        space.result["above"] = round(space.result["loss"] / baseline - 1, 4)
    space.result["setup"] = asdict(setup)
