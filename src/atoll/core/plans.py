"""What the sites' configs say about the run: how long it is, and whether they agree.

A run file doesn't need a budget. A trainer sends its `SitePlan` when it joins, and the run
is then as long as it would be on one machine with all the data. Three epochs, for example:

    who joins   its data    steps on its own   the run's length
    a           reefs       300                300
    b           reefs       300                300    the same data counts once
    c           deserts     150                450    different data adds up

A length in steps doesn't add up: `max_steps = 500` at every site means 500 steps in all. If the
sites disagree, the config that reads the most rows wins. Streams can't be told apart, so they count
as the same data. Only trusted learners count, each with its latest plan.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields

from atoll.core.arithmetic import total
from atoll.core.reasons import Reason
from atoll.core.settings import LARGEST_BUDGET

NO_LENGTH = Reason(
    "no_length",
    "this run takes its length from a trainer's config, but this training loop doesn't tell "
    "Atoll one. Give the run a length: --steps on the command line that creates it, or "
    "budget_steps in its run file",
)
NO_LENGTH_YET = Reason("no_length_yet", "this run has no length until a trusted site has joined")
ALL_TRAINED = "the run's data is trained"
ALL_FINISHED = "the training has finished at every site"
"""Why a run ends whose loops have all ended by themselves, as with early stopping."""


@dataclass(frozen=True, slots=True)
class SitePlan:
    """What a site would do on its own, according to its config. 0 means unknown, or none."""

    steps: int = 0
    """How many optimizer steps it would take."""
    epochs: float = 0.0
    """How many passes over its data that is, if the config gives the length that way."""
    rows: int = 0
    """How many rows its data has."""
    data: str = ""
    """A digest of that number and of a few rows. Empty for a stream, or unreadable rows."""
    learning_rate: float = 0.0
    clipping: float = 0.0
    """The limit on the norm of the gradients."""
    is_rl: bool = False
    """Whether it trains on the model's own samples, as in reinforcement learning."""
    step_rows: int = 0
    """Rows per step; 0 if the run can't choose which rows its loader reads (`syncer/leases.py`)."""
    step_size: int = 0
    """How much data a step reads in all processes together: rows, or tokens if it counts those."""
    ends_itself: bool = False
    """Whether its loop has to get to its own end, because a script's last lines follow it."""

    def to_record(self) -> dict[str, str]:
        """The fields for the log."""
        return {f"plan_{field.name}": str(getattr(self, field.name)) for field in fields(self)}

    @classmethod
    def from_record(cls, record: Mapping[str, str]) -> SitePlan | None:
        """Read what `to_record` wrote, if anything."""
        if "plan_steps" not in record:
            return None
        return cls(
            steps=int(record["plan_steps"]),
            epochs=float(record["plan_epochs"]),
            rows=int(record["plan_rows"]),
            data=record["plan_data"],
            learning_rate=float(record["plan_learning_rate"]),
            clipping=float(record["plan_clipping"]),
            is_rl=record.get("plan_is_rl") == "True",  # older logs don't have these
            step_rows=int(record.get("plan_step_rows", 0)),
            step_size=int(record.get("plan_step_size", 0)),
            ends_itself=record.get("plan_ends_itself") == "True",
        )

    def settings(self) -> dict[str, str]:
        """What should be the same at all sites, in words."""
        length = f"{self.epochs:g} epochs" if self.epochs else f"{self.steps:,} steps"
        return {
            "the length": length if self.steps else "unlimited",
            "the learning rate": f"{self.learning_rate:g}",
            "gradient clipping": f"{self.clipping:g}" if self.clipping else "off",
        }


def length_of(plans: Iterable[SitePlan], size_of: Callable[[SitePlan], int]) -> int:
    """The run's length, if a plan's step counts `size_of` it; 0 if no plan has a length."""
    fixed = 0
    by_data: dict[str, int] = {}
    for plan in plans:
        length = plan.steps * size_of(plan)
        if plan.epochs:
            by_data[plan.data] = max(length, by_data.get(plan.data, 0))
        else:
            fixed = max(fixed, length)
    return min(LARGEST_BUDGET, max(fixed, total(by_data.values())))


def difference(plans: Mapping[str, SitePlan]) -> str:
    """How some of these plans differ, as in "the length is 3 epochs at a, but 2 epochs at b".

    Each plan's key is the words that follow its values: "at a", or "now" and "before".
    """
    first_labels: dict[str, dict[str, str]] = {}  # for each setting, who first has each value
    for label, plan in plans.items():
        for setting, value in plan.settings().items():
            first_labels.setdefault(setting, {}).setdefault(value, label)
    clauses = []
    for setting, labels in first_labels.items():
        if len(labels) > 1:
            one, other, *_ = (f"{value} {label}" for value, label in labels.items())
            clauses.append(f"{setting} is {one}, but {other}")
    return "; ".join(clauses)
