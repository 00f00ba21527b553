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

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, NamedTuple, TypeVar

from atoll.core.arithmetic import total
from atoll.core.reasons import Reason
from atoll.core.settings import LARGEST_BUDGET

T = TypeVar("T")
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
    """How many of this site's optimizer steps that is. See `division`."""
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
    division: int = 1
    """b: this many of its steps make one step of the config, whose accumulation was divided."""
    ends_itself: bool = False
    """Whether it goes through its whole loop (`syncer/loops.py`). Then `steps` is an estimate."""
    batch_rows: int = 0
    """The rows in each batch of such a loop, if it can train on slices of at least `least_rows`."""
    least_rows: int = 0
    is_sgd: bool = False
    """Whether its optimizer's steps grow with the gradients, unlike Adam's."""
    is_stream: bool = False
    """This and the remaining fields are only shown to people (`changes.py`)."""
    ceiling: float = 0.0
    """The highest learning rate to which the run's factor may lift this one."""
    why_whole: str = ""
    """Why its batch isn't divided."""
    files: str = ""
    """What is special about the files that it writes."""

    def to_record(self) -> dict[str, str]:
        """The fields for the log."""
        return {f"plan_{field.name}": str(getattr(self, field.name)) for field in fields(self)}

    @classmethod
    def from_record(cls, record: Mapping[str, str]) -> SitePlan | None:
        """Read what `to_record` wrote, if anything."""
        if "plan_steps" not in record:
            return None
        values: dict[str, Any] = {}
        for field in fields(cls):
            text = record.get(f"plan_{field.name}", str(field.default))  # older logs lack some
            kind: Any = type(field.default)
            values[field.name] = text == "True" if kind is bool else kind(text)
        return cls(**values)

    def settings(self) -> dict[str, str]:
        """What should be the same at all sites, in words."""
        steps = self.steps // self.division
        length = f"{self.epochs:g} epochs" if self.epochs else f"{steps:,} steps"
        return {
            "the length": length if self.steps else "unlimited",
            "the learning rate": f"{self.learning_rate:g}",
            "gradient clipping": f"{self.clipping:g}" if self.clipping else "off",
        }


def division_of(accumulation: int, num_sites: int) -> int:
    """b: the largest divisor of a config's accumulation that doesn't exceed the number of sites."""
    return max(b for b in range(1, num_sites + 1) if accumulation % b == 0)


class BatchSlice(NamedTuple):
    """A site's part of every batch, from 0 to 1."""

    start: float = 0.0
    stop: float = 1.0

    @property
    def size(self) -> float:
        """Its share of a batch."""
        return self.stop - self.start

    def of(self, batch: Sequence[T], least_rows: int) -> Sequence[T]:
        """Its rows. An even batch has even slices, because mixup pairs its rows."""
        num_pairs = len(batch) // 2
        start = 2 * round(self.start * num_pairs)
        stop = len(batch) if self.stop == 1 else 2 * round(self.stop * num_pairs)
        if stop - start < least_rows:  # the short last batch of an epoch
            start = max(0, min(start, len(batch) - least_rows))
            stop = start + least_rows
        return batch[start:stop]


WHOLE = BatchSlice()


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
