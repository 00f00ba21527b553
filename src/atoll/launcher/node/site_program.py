"""Adapts a site's training command to the supervisor, for both `atoll run` and `atoll up`.

`SiteProgram` builds the command's environment, through which an unedited script finds its run. When
the command has ended, `endings.after_attempt` decides what follows, from the outcome that the
training processes have reported. This module only adds the I/O around that decision: it tells the
syncer that the site has finished, sends it the final model's loss for the dashboard, and remembers
on disk that the run is over.
"""

from __future__ import annotations

import json
import logging
import math
import os
import time
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.common.observe.held_out import HELD_OUT
from atoll.common.observe.status import load_status
from atoll.common.protocol import site
from atoll.common.protocol.invite import Invite
from atoll.common.store import StoreError
from atoll.common.store.places import store_at
from atoll.common.syncer_client import announce_final_loss, fetch_status, tell_done, tell_final_loss
from atoll.core import problems
from atoll.core.explain import explain
from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING
from atoll.deleting import delete_file
from atoll.launcher.node.attempt import Attempt
from atoll.launcher.node.endings import LEFT_EARLY, RUN_IS_OVER, ExitReason, after_attempt
from atoll.launcher.node.last_error import last_printed_error
from atoll.launcher.node.program import CommandLine
from atoll.launcher.node.restarts import FailedStart
from atoll.learner.unedited import boot

LAST_WORK_S, POLL_S = 3.0, 0.5
"""How long to wait for the run to end after a command's last upload, and how often to poll."""
SYNCER_RESTART_S = 30.0
"""How long to wait for a syncer that may be restarting."""
MAX_ARGUMENT_LENGTH = 100
"""Longer arguments are left out of `ATOLL_COMMAND`: they can't be numeric options, and environment
variables have a size limit.
"""
OVER_ALREADY = problems.ModelNotSaved("the run is over, and its syncer has exited")

log = logging.getLogger("atoll.run")


@dataclass(frozen=True, slots=True)
class SiteProgram:
    """The supervisor's `Program` for a site."""

    line: CommandLine
    """The user's training command, still without its environment."""
    invite: Invite
    """The run's address, and this site's credentials."""
    invite_source: str
    """The path or bucket from which the command can read the invite."""
    name: str
    """The site's name."""
    checkpoint: Path
    """The folder in which the site keeps its copy of the model."""
    after_command: Callable[[], None] = lambda: None
    """Called when the command has ended, while the syncer still waits for this site."""

    @property
    def _ended_file(self) -> Path:
        """The file that holds the run's ID once this site has seen the run end."""
        return self.checkpoint / f"{self.name}.over"

    def command(self) -> CommandLine | ExitReason:
        """The command with its environment, or a reason to exit if the run is already over."""
        if self._is_run_gone():
            return ExitReason(0, explain(OVER_ALREADY, site.audience()))
        return replace(self.line, env=self._environment())

    def _environment(self) -> dict[str, str]:
        # Python imports `sitecustomize.py` from this folder, which installs Atoll's hooks.
        paths = [str(Path(boot.__file__).parent), *trainers_path(os.environ)]
        curve_name = f"{self.name}-{self.invite.run_id[:12]}"  # for the trainer's loggers
        # In Weights & Biases the sites form a group, and a restart continues the same curve.
        wandb = {
            "WANDB_RUN_GROUP": self.invite.run,
            "WANDB_NAME": self.name,
            "WANDB_RUN_ID": curve_name,
            "WANDB_RESUME": "allow",
        }
        # With one seed, all sites split and shuffle alike, and iterate over Python sets in the same
        # order, even if the script sets no seed. It comes from the run's name, not its ID: a run
        # that continues from a fetched model has a new ID, but needs the same held-out samples.
        seed = str(zlib.crc32(self.invite.run.encode()))
        arguments = [word for word in self.line.words if len(word) < MAX_ARGUMENT_LENGTH]
        return {
            **wandb,
            "PYTHONHASHSEED": seed,
            **os.environ,  # the user's variables override the defaults above
            "PYTHONPATH": os.pathsep.join(paths),
            site.INVITE: self.invite_source,
            site.NAME: self.name,
            site.CHECKPOINT: str(self.checkpoint),
            site.RUN_ID: self.invite.run_id,
            site.CURVE: curve_name,
            site.SEED: seed,
            site.COMMAND: json.dumps(arguments),
        }

    def _is_run_gone(self) -> bool:
        """Whether the run is known to have ended, and its syncer no longer answers.

        While a syncer still answers, the command is worth starting: it gets the final model, or
        finds that the run was extended.
        """
        with suppress(OSError):
            if self._ended_file.read_text() == self.invite.run_id:
                return not fetch_status(self.invite)
        with suppress(StoreError):
            if self.invite.store:  # a store keeps the syncer's last status
                has_ended = load_status(store_at(self.invite.store)).get("phase") == ENDED
                return has_ended and not fetch_status(self.invite)
        return False

    def why_not_joining(self, attempt: Attempt) -> str:
        """The likely reason, for the user, why the command hasn't tried to join the run."""
        return attempt.why_not_joining

    def joined(self) -> None:
        """Log that the command has joined, and ask the syncer to wait for its final loss."""
        log.info("the command has joined the run")  # some trainers hide the learner's log
        with suppress(OSError):
            delete_file(self._ended_file)  # the run may have been extended
        announce_final_loss(self.invite, self.name)

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """Send the attempt's results to the syncer, and decide whether to exit or restart."""
        self.after_command()
        if attempt.has_seen_end:
            self._record_end_of_run(attempt)
        if attempt.finished_steps is not None:
            self._tell_done(attempt.finished_steps)
        decision = after_attempt(attempt, self.line.start_s, site.audience())
        if decision == LEFT_EARLY and self._is_run_ending():
            return RUN_IS_OVER
        if isinstance(decision, FailedStart) and decision.has_crashed:
            return replace(decision, error=last_printed_error() or decision.why)
        return decision

    def _record_end_of_run(self, attempt: Attempt) -> None:
        """Remember that the run is over, and send the final model's loss to the dashboard."""
        with suppress(OSError):
            self._ended_file.parent.mkdir(parents=True, exist_ok=True)
            self._ended_file.write_text(self.invite.run_id)
        tell_final_loss(self.invite, self.name, _final_loss(attempt))

    def _tell_done(self, steps: int) -> None:
        """Tell the syncer that the loop has finished. If this fails, `atoll up` does it later."""
        until_s = time.monotonic() + SYNCER_RESTART_S
        while not tell_done(self.invite, self.name, steps) and time.monotonic() < until_s:
            time.sleep(POLL_S)

    def _is_run_ending(self) -> bool:
        """Wait briefly for the run to end: the command's last upload may have completed it."""
        until_s = time.monotonic() + LAST_WORK_S
        while fetch_status(self.invite).get("phase") not in (FINISHING, ENDED):
            if time.monotonic() > until_s:
                return False
            time.sleep(POLL_S)
        return True


def trainers_path(env: Mapping[str, str]) -> list[str]:
    """The folders of the supervisor's `PYTHONPATH`, without the packages for Atoll alone."""
    paths = env.get("PYTHONPATH", "").split(os.pathsep)
    return [path for path in paths if path and path != env.get(site.OWN_PACKAGES)]


def _final_loss(attempt: Attempt) -> float | None:
    """The first held-out loss reported after the run's end. Later ones may be of another model."""
    for event in attempt.events:
        if event.kind == "shown":  # a metric reported after the run's end, as in "eval_loss=2.31"
            name, _, value = event.text.rpartition("=")
            if name in HELD_OUT and math.isfinite(float(value)):
                return float(value)
    return None
