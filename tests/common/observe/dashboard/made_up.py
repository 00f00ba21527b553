"""Made-up statuses of a run with any number of learners, to test its dashboard."""

from __future__ import annotations

import math
import random
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints, is_typeddict
from unittest.mock import Mock, patch

from atoll.common.observe.dashboard.history import History
from atoll.common.observe.dashboard.past import Past
from atoll.common.observe.status import OPTIONAL_KEYS, Status
from atoll.common.store.folder import FolderBlobs

STEP_TOKENS = 4096


def ticking(step_s: int = 1) -> AbstractContextManager[Mock]:
    """Advance the history's clock whenever it is read. Other threads keep the real clock."""
    clock = Mock(wraps=time)
    clock.monotonic.side_effect = count(0, step_s)
    return patch("atoll.common.observe.dashboard.history.time", clock)


def history_of(directory: Path, num_islands: int, seconds: int) -> Past:
    """The history of such a run, as the dashboard gets it."""
    history = History(FolderBlobs(directory))
    history.held_out = 3.4
    with ticking():
        for status in statuses(num_islands, seconds):
            history.add(status)
    return history.past


def statuses(num_islands: int, seconds: int) -> Iterator[Any]:
    """A status per second. Every tenth learner is lost once, and comes back as a new life."""
    dice = random.Random(num_islands)
    names = [f"island-{number}" for number in range(num_islands)]
    step_times_s = {name: dice.choice([0.4, 0.45, 0.5, 0.5, 0.55, 1.2]) for name in names}
    lost = {name: dice.uniform(0.2, 0.8) * seconds for name in names[1::10]}
    tokens = dict.fromkeys(names, 0)
    merged = trained = merges = learners_merged = learners_live = 0
    for second in range(seconds):
        learners: dict[str, dict[str, Any]] = {}
        for name in names:
            gone_s = second - lost.get(name, math.inf)
            is_away, is_new = 0 <= gone_s < seconds / 20, gone_s >= seconds / 20
            if is_new and gone_s < seconds / 20 + 1:
                tokens[name] = 0
            steps = 0 if is_away else round(1 / step_times_s[name])
            tokens[name] += steps * STEP_TOKENS
            trained += steps * STEP_TOKENS
            has_merged = not is_new or gone_s > seconds / 20 + 5
            learners[name] = {
                "incarnation": 2 if is_new else 1,
                "process": f"4711-abc on rack-{name[-1]}, 8 x NVIDIA H200",
                "state": "away" if is_away else "live",
                "connected": not is_away,
                "step": tokens[name] // STEP_TOKENS,
                "tokens": tokens[name],
                "merged": max(0, tokens[name] - 9 * STEP_TOKENS) if has_merged else 0,
                "step_s": step_times_s[name],
                "figures": {
                    "loss": 2 + 6 * math.exp(-second / seconds * 5) + dice.gauss(0, 0.08),
                    "eval_loss": 2.2
                    + 6 * math.exp(-(second // 40 * 40) / seconds * 5)
                    + step_times_s[name],
                    "grad_norm": 0.8 + dice.expovariate(4),
                    "rewards/accuracies": 0.5 + 0.4 * second / seconds + dice.gauss(0, 0.02),
                },
                "trouble": "",
                "in_place_of": "",
                "merged_in": 16,
                "arrive_s": 0.6,
                "fetch_s": 0.4,
                "bytes_in": 450_000 * tokens[name] // STEP_TOKENS,
                "bytes_out": 550_000 * tokens[name] // STEP_TOKENS,
            }
        live = [each for each in learners.values() if each["state"] == "live"]
        merged = max(merged, round(0.93 * trained) - 9 * STEP_TOKENS)
        merges, learners_live = merges + 2, learners_live + 2 * len(live)
        learners_merged += 2 * len(live) - dice.randrange(3)
        speed = math.fsum(STEP_TOKENS / each["step_s"] for each in live)
        budget = round(num_islands * seconds * 2.6 * STEP_TOKENS)
        status = {
            "run": "reef",
            "version": "0.1.0",
            "epoch": 1,
            "phase": "training",
            "why": "",
            "waiting": "",
            "troubles": {},
            "missing": [],
            "expected": num_islands,
            "trained": trained,
            "merged": merged,
            "budget": budget,
            "merged_steps": merged // STEP_TOKENS,
            "budget_steps": budget // STEP_TOKENS,
            "data_pass": 1,
            "repeated_items": 96,
            "tally": {
                "merges": merges,
                "solo": 0,
                "abandoned": 0,
                "learners_merged": learners_merged,
                "learners_live": learners_live,
                "grace_s": merges * 0.9,
                "waited_s": merges * 0.3,
                "dropped": {"replaced": 41, "too_old": 3},
            },
            "counts": {
                "bytes_in": merges * len(live) * 900_000,
                "bytes_out": merges * len(live) * 1_100_000,
            },
            "notes": [f"{name} joined" for name in names],
            "learners": learners,
            "fragments": [
                {"fragment": each, "version": merges // 16, "doing": "" if each % 5 else IN_GRACE}
                for each in range(16)
            ],
            "health": {
                "state": "healthy",
                "why": "",
                "for_s": float(second),
                "last_merge_s": 0.4,
                "progress": trained / budget,
                "tokens_per_s": speed,
                "left_s": (budget - trained) / speed if speed else None,
            },
        }
        yield completed(status)


def completed(table: dict[str, Any], kind: Any = Status) -> Any:
    """A made-up status, with an empty value for each key that it lacks."""
    filled = dict(table)
    for key, hint in _hints(kind).items():
        outer, inner = get_origin(hint) or hint, get_args(hint)
        if is_typeddict(hint):
            filled[key] = completed(table.get(key, {}), hint)
        elif key not in table and key not in OPTIONAL_KEYS:
            filled[key] = outer() if outer in (int, float, str, bool, list, dict) else EMPTY[key]
        elif outer is list and is_typeddict(inner[0]):
            filled[key] = [completed(each, inner[0]) for each in table[key]]
        elif outer is dict and is_typeddict(inner[1]):
            filled[key] = {name: completed(each, inner[1]) for name, each in table[key].items()}
    return filled


_hints = cache(get_type_hints)
EMPTY = dict.fromkeys(["outcome", "shares_left_s", "last_merge_s", "left_s"])
EMPTY |= {"length": "known", "refused": ""}
IN_GRACE = "2 of 3 sites have sent their work; waiting up to 1 s more for island-2"
