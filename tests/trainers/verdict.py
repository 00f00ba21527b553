"""Judges a run under Atoll by what its models received and learned, beside one machine's run.

Nothing that Atoll says about the run counts, except for its exit codes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import fmean

from trainers.received import Received
from trainers.row import Verdict

LEAST_SHARE = 0.9
"""Of one machine's gain, of its rows, and of its different rows."""
MOST_ROWS = 1.15
"""All sites together, as a share of one machine's rows."""
EARLY_SHARE = 0.25
"""Advice comes too late if a site has trained on more than this share of one machine's rows."""
SCHEDULE_GAP = 0.08
"""Sites that follow the run's schedule step by step are within 0.01 of one machine's."""
LEAST_STANDARD_ERRORS = 10
"""One machine's gain has to be so many times the noise, or a share of it would mean nothing."""


@dataclass(frozen=True)
class Alone:
    """One machine's run. Losses are on held-out data."""

    received: Received
    untrained_loss: float
    loss: float
    noise: float
    """The standard error of the difference between those two."""

    @property
    def has_learned(self) -> bool:
        return self.untrained_loss - self.loss > LEAST_STANDARD_ERRORS * self.noise

    @property
    def epoch_rows(self) -> int:
        return self.received.num_different(self.received.num_rows)

    def share_of_gain(self, loss: float) -> float:
        return (self.untrained_loss - loss) / (self.untrained_loss - self.loss)


@dataclass(frozen=True)
class Together:
    """The same command under `atoll up`."""

    num_sites: int
    received: Received
    trouble: str | None = None
    """Why there is no model to score."""
    has_advice: bool = False
    """Whether Atoll has stopped the command, which didn't crash."""
    export_loss: float | None = None
    saved_losses: list[float] = field(default_factory=list)
    """Of what the trainer has saved at each site."""
    num_rounds: int = 0
    own_rate_factor: float = 1.0
    """The factor by which the script itself has scaled its learning rate."""
    run_rates: list[float] = field(default_factory=list)
    """The learning rates of all sites' steps, in the order of time."""


def judge(alone: Alone, together: Together) -> tuple[Verdict, str | None]:
    """The verdict, and its reason unless the table's numbers show that."""
    busiest = max(together.received.rows_by_site().values(), default=0) / alone.received.num_rows
    if together.export_loss is None:
        is_early = together.has_advice and busiest <= EARLY_SHARE
        return "stops with advice" if is_early else "fails", together.trouble
    gains = [alone.share_of_gain(loss) for loss in (together.export_loss, *together.saved_losses)]
    if not all(gain >= LEAST_SHARE for gain in gains):  # also for NaN
        return "silently wrong", "the model is worse"
    if busiest > (1 + 1 / together.num_sites) / 2:  # closer to all the work than to its share
        return "saves no time", None
    if share_of_different(alone, together) < LEAST_SHARE:
        return "silently wrong", "samples are missed"
    if together.received.num_rows < LEAST_SHARE * alone.received.num_rows:
        return "silently wrong", "the run is shorter than its config"
    if together.received.num_rows > MOST_ROWS * alone.received.num_rows:
        return "silently wrong", "the run is longer than its config"
    reference = [together.own_rate_factor * rate for rate in alone.received.processes[0].rates]
    processes = together.received.processes
    # A site that came late has only seen the schedule's end.
    least_steps = LEAST_SHARE * max(len(process.rates) for process in processes)
    curves = [process.rates for process in processes if len(process.rates) >= least_steps]
    # A plain loop's schedule follows its own steps, and a trainer's follows those of all sites.
    own_gap = max(schedule_gap(reference, rates) for rates in curves)
    run_gap = schedule_gap(reference, together.run_rates) if together.run_rates else own_gap
    if min(own_gap, run_gap) > SCHEDULE_GAP:
        return "silently wrong", "the learning rate follows another schedule"
    return "works", None


def share_of_different(alone: Alone, together: Together) -> float:
    """The different rows in the run's last epoch, as a share of those in one machine's."""
    epoch_rows = alone.epoch_rows
    return together.received.num_different(epoch_rows) / alone.received.num_different(epoch_rows)


def schedule_gap(reference: list[float], rates: list[float]) -> float:
    """The mean distance of two schedules at the same progress, as a share of the first's peak."""
    stretch = len(reference) / len(rates)
    gaps = [abs(rate - reference[int(step * stretch)]) for step, rate in enumerate(rates)]
    return fmean(gaps) / max(reference)
