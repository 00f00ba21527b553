"""What the parts of a run cost, as measured by the benchmarks. `plan.py` scales these to a run.

Times are processor seconds on one AVX2 core of an AMD EPYC. `tests/run/test_plan.py` checks them
against the results in `benchmarks/results/`.
"""

from __future__ import annotations

from atoll.tensors.settings import LARGE_NUMEL, Rule

# ---------------------------------------------------------------- benchmarks/large_syncer.py

RECEIVE_S, SERVE_S = 0.86e-9, 0.61e-9
"""Per byte that a merger receives or sends, with TLS."""
DECIDE_S = 0.1e-9
"""Per byte in either direction, for the syncer itself: it lets in each request for a tile."""
STEP_S = 1.1e-9
"""Per parameter merged: the outer step, the digest, and writing the result."""
ADD_S = 0.35e-9
"""Per parameter and contribution. `rda` reads each contribution twice."""
REPLAY_S = 0.9e-9
"""Per parameter, to read one increment from the store, check it and add it."""
FOLD_S = 5e-9
"""Per parameter, to read or write a full copy of the model with its digests."""
START_S = 8e-9
"""Per parameter, to receive and store version 0 in bf16."""
RESTART_S = 5.0
"""Seconds from the start of a killed syncer until it accepts learners, whatever the model."""
PROCESS_BYTES = 400_000_000
"""The memory of the syncer, and of each merger process, without state and uploads."""

# ---------------------------------------------------------------- benchmarks/large_run.py

LEARNER_S = 20e-9
"""Per parameter merged: a learner cuts, encodes, sends, receives, decodes and installs it."""
LEARNER_COPIES = 4
"""How many fragments in fp32 a learner holds at its peak, besides its copy of the model."""

# ---------------------------------------------------------------- benchmarks/merge_speed.py

ISOTROPIC_S = 1.8e-11
"""Per parameter and unit of the model's width, with `rule = "isotropic"`."""
UNFUSED = 5
"""How many times as long a merge takes with torch's kernels, which small models use."""


def merge_s(params: int, num_learners: int, rule: Rule) -> float:
    """The time to merge every parameter of a model once."""
    each_s = STEP_S + num_learners * ADD_S * (2 if rule == "rda" else 1)
    if params < LARGE_NUMEL:
        each_s *= UNFUSED
    if rule == "isotropic":
        # The usual transformer has 12 * width^2 parameters in each of width / 128 layers.
        each_s += ISOTROPIC_S * (params * 128 / 12) ** (1 / 3)
    return each_s * params
