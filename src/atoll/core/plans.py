"""What a site sends when it joins: its job, its assignment, and remarks for the screen."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from atoll.core.job import Assignment, Data, Job, RunRules, assign


@dataclass(frozen=True, slots=True)
class Remarks:
    """Things that are only shown to people (`changes.py`)."""

    guesses: str = ""
    """What Atoll has guessed about an unedited loop, as settings of [job]."""
    files: str = ""
    """What is special about the files that the site writes."""
    advice: str = ""
    """Which marks its command should have (`marks.py`)."""
    rate_ceiling: float = 0.0
    """A copy of the site's learning-rate ceiling (`learner/scaled_steps.py`), so that the summary
    can show the peak learning rate; 0 if there is no ceiling."""


@dataclass(frozen=True, slots=True)
class Dataset:
    """Which data a site has. The syncer decides that (`workload/datasets.py`)."""

    id: str = ""
    """Equal at sites that have the same data."""
    declared_as: str = ""
    """Equal at sites whose commands don't name different data, even if their data differs."""
    is_verified: bool = False
    """Whether a fingerprint or a setting shows what it is. Otherwise `id` is an assumption."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A site that calls `join` without a job has no plan."""

    job: Job = field(default_factory=Job)
    assignment: Assignment = field(default_factory=Assignment)
    remarks: Remarks = Remarks()
    dataset: Dataset = Dataset()
    """The syncer fills this in when it admits a trusted site."""

    @classmethod
    def of(cls, job: Job, num_sites: int = 1) -> Plan:
        """The plan for a job in a run with default settings, for simulations."""
        return cls(job, assign(job, RunRules(num_sites)))

    def to_record(self) -> dict[str, str]:
        """The fields for the log."""
        return {"plan": json.dumps(asdict(self))}

    @classmethod
    def from_record(cls, record: Mapping[str, str]) -> Plan | None:
        """Read what `to_record` wrote, if anything."""
        if "plan" not in record:
            return None
        plain = json.loads(record["plan"])
        job = Job(**plain["job"] | {"data": Data(**plain["job"]["data"])})
        dataset = Dataset(**plain.get("dataset", {}))
        return cls(job, Assignment(**plain["assignment"]), Remarks(**plain["remarks"]), dataset)


NO_PLAN = Plan()
"""Stands in for the plan of a site that has stated no job."""


def difference(jobs: Mapping[str, Job]) -> str:
    """How some of these jobs differ, as in "the length is 3 epochs at a, but 2 epochs at b".

    Each job's key is the words that follow its values: "at a", or "now" and "before".
    """
    first_labels: dict[str, dict[str, str]] = {}  # for each setting, who first has each value
    for label, job in jobs.items():
        for setting, value in _settings_of(job).items():
            first_labels.setdefault(setting, {}).setdefault(value, label)
    clauses = []
    for setting, labels in first_labels.items():
        if len(labels) > 1:
            one, other, *_ = (f"{value} {label}" for value, label in labels.items())
            clauses.append(f"{setting} is {one}, but {other}")
    return "; ".join(clauses)


def _settings_of(job: Job) -> dict[str, str]:
    """What should be the same at all sites, in words."""
    length = f"{job.epochs:g} epochs" if job.epochs else f"{job.steps:,} steps"
    return {
        "the length": length if job.epochs or job.steps else "unlimited",
        "the learning rate": f"{job.learning_rate:g}",
        "gradient clipping": f"{job.clipping:g}" if job.clipping else "off",
    }
