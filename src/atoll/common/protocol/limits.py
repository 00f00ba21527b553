"""The allowed size or range of every field in a control message, by field name.

`frames.decode` calls `check_limits` on each message that it receives, so the cores never see an
oversized text or an impossible number, even from a hostile sender.

If you add a field to a message, add its name to `_COUNTS` or `_LIMITS`. Without a limit, decoding
the message fails with a KeyError, so any test that sends it fails.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Callable
from typing import Any

from atoll.core.ids import is_name
from atoll.core.settings import LARGEST_FACTOR

LARGEST = (1 << 53) - 1
"""The largest integer that every JSON parser can represent exactly."""
LONGEST_TEXT, LONGEST_REMARK = 2000, 400
LONGEST_PROBLEM = 4000
"""A *problem* is an error's type and facts, encoded as text (`core/problems.py`). It can't be
truncated, so the sender leaves out a longer one.
"""
MAX_ITEMS = 1 << 16
"""The most items in any tuple of a message."""
_SHORT_TUPLES = dict.fromkeys(("sketch", "input_checksums", "stream_windows"), 32)
"""The syncer keeps many of these for each site, so they have a lower limit."""
MAX_METRICS = 32
"""How many metrics (values such as the loss) a training loop may report."""

Limit = Callable[[Any], object]
"""A check of one value. It returns something truthy if the value is allowed."""


def _between(least: float, most: float) -> Limit:
    return lambda value: least <= value <= most


def _text(longest: int) -> Limit:
    return lambda value: len(value) <= longest


def metric_name(name: str) -> str:
    """A valid name for a metric: `memory (GiB)` becomes `memory_GiB`."""
    return "_".join(re.findall(r"[A-Za-z0-9_./-]+", name))[-64:] or "_"


_is_finite = _between(-sys.float_info.max, sys.float_info.max)


def _are_metrics(value: dict[str, float]) -> bool:
    named = all(metric_name(name) == name for name in value)
    return len(value) <= MAX_METRICS and named and all(map(_is_finite, value.values()))


_CODE = re.compile(r"[A-Za-z0-9_-]{0,64}")
"""A short identifier that programs read, such as a reason code. It may be empty."""
_COUNTS = (
    "incarnation number first_token end_token steps call at_step version ahead tokens lease "
    "step epoch first_sample merged merged_number budget fragment tau base heard versions "
    "up_bytes_s down_bytes_s backlog sync_interval lease_items step_size steps_ahead origins "
    "done_step batch_size num_batches num_rows replicas steps_done least_rows seat "
    "settled skipped tokens_before num_samples first_step_samples window setbacks leased_samples "
    "added_at num_sites rounds steps_before signs_of_life position drawn period num_loaders "
    "steps_left"
)
"""The names of the fields that hold a non-negative integer."""
_LIMITS: dict[str, Limit] = {
    # Integers
    **dict.fromkeys(_COUNTS.split(), _between(0, LARGEST)),
    "merged_in": _between(-1, LARGEST),
    **dict.fromkeys(("accumulation", "num_leases", "num_rotations"), _between(1, LARGEST)),
    "division": _between(1, LARGEST_FACTOR**2),
    # Floats. `LARGEST_FACTOR` is the most by which a run may multiply a learning rate.
    **dict.fromkeys(("step_s", "step_age_s", "fetch_s", "whole_steps"), _between(0, 1e18)),
    **dict.fromkeys(
        ("epochs", "learning_rate", "clipping", "rate_ceiling", "learning_rate_limit"),
        _between(0, 1e18),
    ),
    **dict.fromkeys(("done", "step_share", "start", "stop", "beta2_power"), _between(0, 1)),
    "rate_factor": _between(1 / LARGEST_FACTOR, LARGEST_FACTOR),
    "momentum_power": _between(1, 2 * LARGEST_FACTOR),
    "sketch": _between(-1e18, 1e18),
    "metrics": _are_metrics,
    # Texts
    **dict.fromkeys(("sentence", "why", "leaving", "warning"), _text(LONGEST_TEXT)),
    **dict.fromkeys(("process", "layout", "digest", "initial_digest", "busy"), _text(200)),
    **dict.fromkeys(("guesses", "files", "advice"), _text(LONGEST_REMARK)),
    "problem": _text(LONGEST_PROBLEM),
    # These must be empty. They identify a site's dataset, which only the syncer may do.
    **dict.fromkeys(("id", "declared_as"), _text(0)),
    # Names and codes
    "learner": is_name,
    **dict.fromkeys(("code", "phase", "refused", "troubles", "source"), _CODE.fullmatch),
    **dict.fromkeys(("coding", "training", "order", "optimizer"), _CODE.fullmatch),
    **dict.fromkeys(("batch", "reading", "checksum", "input_checksums"), _CODE.fullmatch),
}
"""The check for each field name. A name has the same limit in every message that has it.
`core/messages.py` and the types that it uses say what the fields mean.
"""
CLIPPED = {"why": LONGEST_TEXT, "leaving": LONGEST_TEXT, "busy": 200}
"""Human-readable fields. The sender truncates them to these lengths to avoid a refusal."""


def check_limits(message: Any) -> None:
    """Raise ValueError if any field, including a nested one, exceeds its limit.

    The decoder has already checked the types.
    """
    for name in message.__match_args__:  # the fields of a dataclass or a named tuple
        value = getattr(message, name)
        items = value if type(value) is tuple else (value,)
        if len(items) > _SHORT_TUPLES.get(name, MAX_ITEMS):
            raise ValueError(f"{name} has {len(items)} items")
        for item in items:
            if hasattr(item, "__match_args__"):
                check_limits(item)
            elif not isinstance(item, bool | None) and not _LIMITS[name](item):
                raise ValueError(f"{name} is beyond its limit")
