"""`Plan`: what a site tells the syncer about its training when it joins.

A plan combines the site's *job* (the user's training as one machine would run it) with its
*assignment* (what this site does with the job in this run); see `job.py`. The syncer derives the
run's length and the division of the data from the plans. They are stored in the run's log, so their
fields must keep their names.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from atoll.core.job import Assignment, Data, Job, RunRules, assign


@dataclass(frozen=True, slots=True)
class Remarks:
    """Details of a plan that are only shown to people, never used for decisions."""

    guesses: str = ""
    """What Atoll has guessed about a script that doesn't call Atoll, written as `[job]`
    settings."""
    files: str = ""
    """What is special about the files that the site writes."""
    advice: str = ""
    """What the site's command or script should have: placeholders, or `atoll.share`."""
    rate_ceiling: float = 0.0
    """A copy of the site's learning-rate ceiling (`learner/scaled_steps.py`), so that the summary
    can show the peak learning rate; 0 if there is no ceiling."""
    may_raise_beta2: bool = False
    """Whether the site has an optimizer whose beta2 Atoll raises for a new model."""


@dataclass(frozen=True, slots=True)
class Dataset:
    """The identity of a site's dataset, as the syncer has decided it (`workload/datasets.py`)."""

    id: str = ""
    """Equal at sites that have the same data."""
    declared_as: str = ""
    """Equal at sites whose commands don't name different data, even if their data differs."""
    is_verified: bool = False
    """Whether a fingerprint of the data or a setting confirms `id`. Otherwise it is assumed."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A site's job and its assignment. A site that calls `join` without a job has no plan."""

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
        """This plan as fields of a record in the run's log."""
        return {"plan": json.dumps(asdict(self))}

    @classmethod
    def from_record(cls, record: Mapping[str, str]) -> Plan | None:
        """The plan that `to_record` wrote; None if the record has no plan."""
        if "plan" not in record:
            return None
        plain = json.loads(record["plan"])
        data = plain["job"]["data"]
        data = Data(**data | {"sketch": tuple(data.get("sketch", ()))})
        job = Job(**plain["job"] | {"data": data})
        dataset = Dataset(**plain.get("dataset", {}))
        return cls(job, Assignment(**plain["assignment"]), Remarks(**plain["remarks"]), dataset)


NO_PLAN = Plan()
"""Stands in for the plan of a site that has stated no job."""


def difference(jobs: Mapping[str, Job]) -> str:
    """How these jobs differ, as in "the length is 3 epochs at a, but 2 epochs at b". Empty if they
    agree.

    Each key is the label that follows its job's values in the text, such as "at a" or "before".
    """
    # Setting -> value -> the label of the first job with that value.
    first_labels: dict[str, dict[str, str]] = {}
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
    """The settings that should be the same at all sites, by name, as text."""
    length = f"{job.epochs:g} epochs" if job.epochs else f"{job.steps:,} steps"
    return {
        "the length": length if job.epochs or job.steps else "unlimited",
        "the learning rate": f"{job.learning_rate:g}",
        "gradient clipping": f"{job.clipping:g}" if job.clipping else "off",
    }
