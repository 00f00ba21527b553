"""Warns if a run is too short to give a good model, based on our experiments with small models.

A run needs enough steps at each site, and enough rounds of merging. `TRIALS` lists what we measured
(docs/results.md). A trial is *good* if its worst fine-tune kept 90% of the improvement that one
machine gets, or its worst new model ended within 5% of data-parallel training's loss.

`is_short` is true if a run has fewer steps or rounds than every good trial with as many sites.
`outlook` then quotes the nearest bad trial. For example, a fine-tune with 30 steps and 6 rounds at
each of two sites is told that ours kept 63 to 125% of the gain, and stayed above 90% with 60 steps.
`atoll plan`, the sites' start-up summary and the run's status show this warning.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum, log
from typing import NamedTuple

LEAST_GAIN = 90
"""A good fine-tune keeps at least this percentage of one machine's gain."""
MOST_EXCESS_LOSS = 5
"""A good new model's loss is at most this many percent above that of data-parallel training."""
LAST_ROUND = 1
"""Add this to the rounds that fit into a run's steps to get `Extent.rounds`: one more ends it."""
TOLERANCE = 0.8
"""A run matches a trial if it has this share of the trial's steps and rounds, because the number
of rounds varies by a fifth with the timing of the steps."""


class Extent(NamedTuple):
    """The size of a run: its sites, steps and rounds."""

    is_new_model: bool = False
    """True for training from random weights, and false for a fine-tune."""
    num_sites: int = 0
    steps: int = 0
    """The optimizer steps at each site."""
    rounds: int = 0
    """How often each fragment is merged."""

    def has_steps_of(self, other: Extent) -> bool:
        """Whether this run has about as many steps as `other`, or more."""
        return self.steps >= TOLERANCE * other.steps

    def covers(self, other: Extent) -> bool:
        """Whether this run has about as many steps and rounds as `other`, or more."""
        return self.has_steps_of(other) and self.rounds >= TOLERANCE * other.rounds

    def distance_to(self, other: Extent) -> float:
        """How much the steps and the rounds differ from those of `other`, on a log scale."""
        pairs = (self.steps, other.steps), (self.rounds, other.rounds)
        return fsum(abs(log(max(1, own) / others)) for own, others in pairs)


UNKNOWN = Extent()
"""The extent of a run whose size isn't known yet. It never counts as short."""


class Trial(NamedTuple):
    """The results of our experiments with runs of one size.

    `low` and `high` are the range of the results, in percent. For a fine-tune that is the part of
    one machine's gain that it kept. For a new model it is how far its loss ended above
    data-parallel training's.
    """

    extent: Extent
    low: int
    high: int

    @property
    def is_good(self) -> bool:
        return self.high <= MOST_EXCESS_LOSS if self.extent.is_new_model else self.low >= LEAST_GAIN

    def __str__(self) -> str:
        is_new_model, num_sites, steps, rounds = self.extent
        span = f"{self.low} to {self.high}%" if self.low != self.high else f"{self.low}%"
        found = f"our small fine-tunes kept {span} of one machine's gain"
        if is_new_model:
            found = f"our small new models ended {span} above one machine's loss"
        return f"With {steps:,} steps and {rounds:,} merges at each of {num_sites} sites, {found}"


TRIALS = (
    # The columns: is a new model, sites, steps, rounds, lowest result, highest result.
    Trial(Extent(False, 2, 15, 3), 35, 44),
    Trial(Extent(False, 2, 30, 6), 63, 125),
    Trial(Extent(False, 2, 60, 11), 94, 108),
    Trial(Extent(False, 2, 120, 18), 98, 106),
    Trial(Extent(False, 2, 250, 31), 100, 101),
    Trial(Extent(False, 2, 500, 49), 98, 100),
    Trial(Extent(False, 4, 8, 2), 2, 2),
    Trial(Extent(False, 4, 15, 4), 57, 59),
    Trial(Extent(False, 4, 30, 1), 26, 43),
    Trial(Extent(False, 4, 30, 6), 33, 97),
    Trial(Extent(False, 4, 60, 2), 48, 55),
    Trial(Extent(False, 4, 60, 11), 81, 104),
    Trial(Extent(False, 4, 120, 3), 64, 94),
    Trial(Extent(False, 4, 120, 19), 86, 105),
    Trial(Extent(False, 4, 500, 10), 92, 94),
    Trial(Extent(False, 4, 500, 50), 94, 100),
    Trial(Extent(False, 8, 4, 1), 0, 0),
    Trial(Extent(False, 8, 8, 2), 2, 2),
    Trial(Extent(False, 8, 15, 4), 44, 81),
    Trial(Extent(False, 8, 30, 6), 7, 28),
    Trial(Extent(False, 8, 60, 10), 64, 71),
    Trial(Extent(False, 8, 62, 13), 85, 86),
    Trial(Extent(False, 8, 120, 19), 81, 96),
    Trial(Extent(False, 8, 500, 67), 88, 92),
    Trial(Extent(False, 8, 1000, 114), 92, 92),
    Trial(Extent(True, 2, 120, 18), -5, -2),
    Trial(Extent(True, 2, 250, 31), -3, -2),
    Trial(Extent(True, 2, 500, 6), 4, 7),
    Trial(Extent(True, 2, 500, 49), -5, -4),
    Trial(Extent(True, 2, 1000, 76), 0, 1),
    Trial(Extent(True, 2, 2000, 21), 3, 3),
    Trial(Extent(True, 2, 2000, 119), -1, 0),
    Trial(Extent(True, 4, 120, 19), -3, 4),
    Trial(Extent(True, 4, 500, 6), 8, 8),
    Trial(Extent(True, 4, 500, 50), -3, 5),
    Trial(Extent(True, 4, 2000, 21), 7, 8),
    Trial(Extent(True, 4, 2000, 120), 1, 1),
    Trial(Extent(True, 8, 62, 13), 11, 11),
    Trial(Extent(True, 8, 120, 19), -3, 0),
    Trial(Extent(True, 8, 250, 42), 9, 9),
    Trial(Extent(True, 8, 500, 6), 12, 13),
    Trial(Extent(True, 8, 500, 12), 4, 5),
    Trial(Extent(True, 8, 500, 67), -2, -1),
    Trial(Extent(True, 8, 500, 162), -1, -1),
    Trial(Extent(True, 8, 2000, 21), 11, 12),
    Trial(Extent(True, 8, 2000, 44), 4, 5),
    Trial(Extent(True, 8, 2000, 204), 1, 3),
    Trial(Extent(True, 8, 2000, 646), 1, 2),
    Trial(Extent(True, 8, 8000, 171), 5, 5),
    Trial(Extent(True, 8, 8000, 746), 3, 3),
)
"""Printed by `python studies/trials.py`."""
ROUND_TRIALS = {4: 1.5, 12: 1.7, 48: 4.7}
"""Maps the steps per round to the percent by which a typical new model at eight sites ended above
data-parallel training's loss. `atoll plan` shows it. Also from `studies/trials.py`."""


def is_short(run: Extent, trials: Sequence[Trial] = TRIALS) -> bool:
    """Whether a run of several sites has fewer steps or rounds than every good trial."""
    comparable = _comparable_trials(run, trials)
    return bool(comparable) and not any(map(run.covers, _sufficient_extents(comparable)))


def outlook(run: Extent, trials: Sequence[Trial] = TRIALS) -> str:
    """What to expect of a short run, and what would help."""
    comparable = _comparable_trials(run, trials)
    bad = [trial for trial in comparable if not trial.is_good]
    sufficient = _sufficient_extents(comparable)
    nearest = min(bad or comparable, key=lambda trial: run.distance_to(trial.extent))
    if any(run.has_steps_of(extent) for extent in sufficient):  # so only rounds are lacking
        fix = "More steps would help, or faster links and more cores for the syncer"
        return f"this run's sites merge seldom. {nearest}. {fix}"
    goal = f"within {MOST_EXCESS_LOSS}%" if run.is_new_model else f"above {LEAST_GAIN}%"
    longer = ""
    if sufficient and bad:  # after a bad result, also quote the shortest run that was good
        fewest_steps = min(extent.steps for extent in sufficient)
        longer = f". With {fewest_steps:,} steps, they stayed {goal}"
    fix = "More steps or fewer sites would help"
    return f"this run is short for {run.num_sites} sites. {nearest}{longer}. {fix}"


def _sufficient_extents(trials: Sequence[Trial]) -> list[Extent]:
    """The sizes of the good trials. A good trial is left out as mere luck if a bad trial had as
    many steps and rounds.
    """
    bad = [trial.extent for trial in trials if not trial.is_good]
    good = [trial.extent for trial in trials if trial.is_good]
    return [extent for extent in good if not any(other.covers(extent) for other in bad)]


def _comparable_trials(run: Extent, trials: Sequence[Trial]) -> list[Trial]:
    """The trials with the run's kind of model and its number of sites. If we have no trials with
    that number, use the next higher number, or else the highest.
    """
    alike = [trial for trial in trials if trial.extent.is_new_model == run.is_new_model]
    site_counts = [trial.extent.num_sites for trial in alike]
    if run.num_sites < 2 or not site_counts:
        return []
    chosen = min(
        (count for count in site_counts if count >= run.num_sites), default=max(site_counts)
    )
    return [trial for trial in alike if trial.extent.num_sites == chosen]
