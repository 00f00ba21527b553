"""Measured CPU and memory costs of the syncer and the learners, per byte or per parameter.

For `atoll plan`, `syncer_load.py` and `prediction.py` multiply these by the size of a run. Times
are CPU seconds on one AVX2 core of an AMD EPYC. Each section names the benchmark that measured its
constants, and `tests/simulator/test_prediction.py` checks them against `benchmarks/results/`.

A *full copy* holds all values of a version of the model. An *increment* holds only the change from
the previous version. A *merger* is a worker process of the syncer.
"""

from __future__ import annotations

from atoll.core.arithmetic import ceil_div
from atoll.tensors.needs import Needs, process_needs
from atoll.tensors.settings import Codec, Rule

# ---------------------------------------------------------------- benchmarks/large_syncer.py

RECEIVE_S_PER_BYTE, SERVE_S_PER_BYTE = 1.7e-9, 1.0e-9
"""CPU time per byte that a merger process receives or sends, with TLS."""
DECIDE_S_PER_BYTE = 0.2e-9
"""CPU time of the syncer's main process, which authorizes each request, per byte transferred."""
STEP_S, ADD_S = 2.2e-9, 0.4e-9
"""CPU time of a merge: per parameter, and per parameter of each pseudo-gradient. The `rda` rule
reads each pseudo-gradient twice. The benchmark measures the total for four learners; the split is
an estimate."""
STORE_INITIAL_S_PER_PARAM = 11.5e-9
"""CPU time per parameter to receive and store version 0 (the initial weights) in bf16."""
PROCESS_BYTES = 400_000_000
"""The base memory of the syncer and of each merger process, without merge state and uploads."""

# ---------------------------------------------------------------- benchmarks/default_costs.py

READ_COPY_S_PER_PARAM, ADD_INCREMENT_S_PER_PARAM = 4.5e-9, 0.85e-9
"""CPU time per parameter to read and verify a full copy, and to read, verify and add an increment.
The benchmark `late` measures the total for 12 increments; the split is an estimate."""
WRITE_COPY_S_PER_PARAM = 36e-9
"""The remaining CPU time per parameter of a full copy in the benchmark `snapshots`, such as the
time to write it."""

# ---------------------------------------------------------------- benchmarks/large_island.py

LEARNER_S = 9e-9
"""A site's CPU time per merged parameter, to encode, send, receive and decode it."""
FIRST_PROCESS_S = 3e-9
"""The part of `LEARNER_S` that the site's first process does alone: TLS, digests, and forwarding
data to the other processes."""

# ---------------------------------------------------------------- large_syncer.py --rule lifted

LIFTED_S = 2.2e-11
"""The extra CPU time of the `lifted` merge rule, per parameter and unit of the model's width."""


def merge_s(params: int, num_learners: int, rule: Rule) -> float:
    """The CPU time to merge every parameter of a model once."""
    each_s = STEP_S + num_learners * ADD_S * (2 if rule == "rda" else 1)
    if rule == "lifted":
        # The usual transformer has 12 * width^2 parameters in each of width / 128 layers.
        each_s += LIFTED_S * (params * 128 / 12) ** (1 / 3)
    return each_s * params


def needs_per_gpu(params: int, P: int, num_gpus: int, value_bytes: int, codec: Codec) -> Needs:
    """The memory that Atoll adds to each process of a site whose model is sharded over its GPUs.

    `P` is the number of fragments, and `value_bytes` is the size of one trained value.
    """
    owned = ceil_div(params, num_gpus)  # the parameters in one GPU's shard
    buffer_bytes = value_bytes * ceil_div(owned, P)
    return process_needs(owned, value_bytes * owned, buffer_bytes, owned, has_gpu=True, codec=codec)
