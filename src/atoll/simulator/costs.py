"""What the parts of a run cost, by the benchmarks. `prediction.py` scales these to a run.

Times are processor seconds on one AVX2 core of an AMD EPYC. `tests/simulator/test_prediction.py`
checks them against the results in `benchmarks/results/`.
"""

from __future__ import annotations

from atoll.core.arithmetic import ceil_div
from atoll.tensors.settings import Codec, Rule
from atoll.tensors.sizes import Needs, process_needs

# ---------------------------------------------------------------- benchmarks/large_syncer.py

RECEIVE_S, SERVE_S = 1.7e-9, 1.0e-9
"""Per byte that a merger receives or sends, with TLS."""
DECIDE_S = 0.2e-9
"""Per byte in either direction, for the syncer itself: it lets in each request for a tile."""
STEP_S, ADD_S = 2.2e-9, 0.4e-9
"""Per parameter merged, and per parameter and pseudo-gradient. `rda` reads each twice. The
benchmark measures their sum for four learners; the split is an estimate.
"""
START_S = 11.5e-9
"""Per parameter, to receive and store version 0 in bf16."""
PROCESS_BYTES = 400_000_000
"""The memory of the syncer, and of each merger process, without state and uploads."""

# ---------------------------------------------------------------- benchmarks/default_costs.py

READ_S, REPLAY_S = 4.5e-9, 0.85e-9
"""Per parameter, to read and check a full copy, and to do so with an increment and add it. The
benchmark `late` measures their sum for 12 increments; the split is an estimate."""
WRITE_S = 36e-9
"""Per parameter, for what else a full copy costs in the benchmark `snapshots`, such as writing."""

# ---------------------------------------------------------------- benchmarks/large_island.py

LEARNER_S = 9e-9
"""Per parameter merged: a site encodes, sends, receives and decodes it. Its GPUs do the rest."""
FIRST_PROCESS_S = 3e-9
"""The part of that which isn't divided among its processes: TLS, digests and passing tiles on."""

# ---------------------------------------------------------------- large_syncer.py --rule lifted

LIFTED_S = 2.2e-11
"""Per parameter and unit of the model's width."""
LIFTED_BYTES = 24
"""The memory for each parameter of a matrix that is being lifted."""


def merge_s(params: int, num_learners: int, rule: Rule) -> float:
    """The time to merge every parameter of a model once."""
    each_s = STEP_S + num_learners * ADD_S * (2 if rule == "rda" else 1)
    if rule == "lifted":
        # The usual transformer has 12 * width^2 parameters in each of width / 128 layers.
        each_s += LIFTED_S * (params * 128 / 12) ** (1 / 3)
    return each_s * params


def needs_per_gpu(params: int, P: int, num_gpus: int, value_bytes: int, codec: Codec) -> Needs:
    """For a model that is sharded over the GPUs, with this many bytes per trained value."""
    owned = ceil_div(params, num_gpus)
    buffer_bytes = value_bytes * ceil_div(owned, P)
    return process_needs(owned, value_bytes * owned, buffer_bytes, owned, has_gpu=True, codec=codec)
