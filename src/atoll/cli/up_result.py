"""Prints the last lines of `atoll up`: the state of the run, and the command to run next.

When the command stops showing the run, the run is in one of these states:

    suspended   it has stopped early, but can be continued
    ended       it is complete or incomplete, and `atoll down` can fetch its model
    up          it is still going, as after --detach
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from atoll.cli.headline import headline, summary_lines
from atoll.cli.output import print_json, warn
from atoll.common.observe.status import Status, is_at_rest
from atoll.core import problems
from atoll.core.explain import Audience, explain
from atoll.core.states import Outcome


class NextCommands(NamedTuple):
    """How messages refer to the commands that the user can run next."""

    repeat: str
    """The phrase that tells the user how to run `atoll up` again."""
    down: str
    """The `atoll down` command for this run."""

    def advice(self) -> str:
        """What the user can do about a run that hasn't ended."""
        return (
            f"{self.repeat} to follow its progress. To download the model and clean up: {self.down}"
        )


@dataclass(frozen=True)
class UpResult:
    """What is known about a run when `atoll up` exits."""

    name: str
    outcome: Outcome | None
    """None if the run is still going, or if it has ended and its last status can't be read."""
    has_ended: bool
    had_ended_before: bool
    """Whether the run had ended before this command, which has therefore trained nothing."""
    status: Status
    """The syncer's last status that was shown."""
    phases: dict[str, str]
    """The phase of the syncer and of each site, such as "running", by name."""
    best_checkpoint: str
    """Where the trainer's best checkpoint is; empty if it keeps none."""
    unfinished_sites: list[str]
    """The sites to warn about, because their training command didn't finish."""
    rented_places: list[str]
    """The remote machines that cost money even while nothing runs on them."""
    commands: NextCommands

    @property
    def is_still_going(self) -> bool:
        """Whether the run has neither ended nor been suspended."""
        return not (self.outcome or self.has_ended)


def print_result(result: UpResult, as_json: bool) -> None:
    """Print the result, as text or as JSON."""
    if as_json:
        print_json(
            {
                "command": "up",
                "run": result.name,
                "over": result.has_ended,
                "outcome": result.outcome,
                "parts": result.phases,
                "cost": result.status.get("cost", 0.0),
                "was_over": result.had_ended_before,
            }
        )
    elif result.outcome == "suspended":
        _print_suspended(result)
    elif result.has_ended:
        _print_ended(result)
    else:
        print(f"run {result.name!r} is up; {result.commands.advice()}")


def _print_suspended(result: UpResult) -> None:
    name, status = result.name, result.status
    if is_at_rest(status):  # the syncer itself says that the run has stopped, and why
        why = headline(status)
    else:  # the launcher has found that all sites have exited
        problem = problems.RunSuspended(f"no site is left. See `atoll logs {name} SITE`")
        why = f"is suspended: {explain(problem, Audience('up', result.commands.repeat))}"
    print(f"run {name!r} {why}")
    for line in summary_lines(status):
        print(line)
    print(f"to end it with its current model: {result.commands.down}")
    if result.rented_places:
        rented = ", ".join(result.rented_places)
        print(f"Atoll can't shut down {rented}, so they may still cost money")


def _print_ended(result: UpResult) -> None:
    unknown = "is over, but its last status can't be read, so it may be incomplete"
    print(f"run {result.name!r} {headline(result.status) if result.outcome else unknown}")
    for line in summary_lines(result.status, result.best_checkpoint):
        print(line)
    warn_of_unfinished_commands(result.unfinished_sites)
    if result.had_ended_before:
        print(
            "it was already over, so nothing was trained. To train again, as after an "
            "edit, add --new. With a larger length, --continue keeps training its model"
        )
    print(f"next: {result.commands.down}")


def warn_of_unfinished_commands(sites: list[str]) -> None:
    """Warn that the training command crashed or was stopped at these sites, if there are any."""
    if sites:
        warn(
            f"the command didn't finish at {', '.join(sites)}, so what it saves at its end may be "
            "missing or incomplete. The run's model isn't affected"
        )
