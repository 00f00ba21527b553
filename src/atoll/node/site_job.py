"""A site's command, as a job for the supervisor: its environment, and what each ending means."""

from __future__ import annotations

import json
import logging
import math
import os
import time
import zlib
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from atoll.auto import boot
from atoll.core.reasons import ENDED
from atoll.core.syncer.state import FINISHING
from atoll.deleting import delete_file
from atoll.node.restarts import FailedStart
from atoll.node.supervisor import Attempt, CommandLine, ExitReason
from atoll.observe.held_out import HELD_OUT
from atoll.observe.status import load_status
from atoll.protocol import site
from atoll.protocol.invite import Invite
from atoll.runs.watcher import announce_final_loss, fetch_status, tell_done, tell_final_loss
from atoll.store import StoreError
from atoll.store.places import store_at

LAST_WORK_S, POLL_S = 3.0, 0.5
"""How long a leaving learner's last work may take to end the run, and how often to ask."""
LONG_WORD = 100
"""Such a word is no option with a number, and a variable's size is limited."""
NO_PYTHON = (
    "no Python process has loaded Atoll's hook. The command has to pass on the environment, so "
    "put `atoll run` inside docker, ssh, sudo or srun, and don't use `python -I` or `-E`"
)
NO_TRAINING = "it hasn't started a Trainer or taken a step with a torch optimizer"
OVER_ALREADY = "the run is over, and its syncer has exited: `atoll export` saves the model"

log = logging.getLogger("atoll.run")


@dataclass(frozen=True, slots=True)
class SiteJob:
    """A `Supervised`. It gives `line` its environment. `place` is where `invite` was read from."""

    line: CommandLine
    invite: Invite
    place: str
    name: str
    checkpoint: Path

    @property
    def _over_file(self) -> Path:
        """Once the site has seen the run end, this file has the run's id."""
        return self.checkpoint / f"{self.name}.over"

    def command(self) -> CommandLine | ExitReason:
        """See `Supervised`."""
        if self._was_over():
            return ExitReason(0, OVER_ALREADY)
        return replace(self.line, env=self._environment())

    def _environment(self) -> dict[str, str]:
        paths = [str(Path(boot.__file__).parent), os.environ.get("PYTHONPATH", "")]
        curve = f"{self.name}-{self.invite.run_id[:12]}"
        # In Weights & Biases the sites form a group, and a restart continues the same curve.
        wandb = {
            "WANDB_RUN_GROUP": self.invite.run,
            "WANDB_NAME": self.name,
            "WANDB_RUN_ID": curve,
            "WANDB_RESUME": "allow",
        }
        # Splits, shuffles and sets of labels come out the same at all sites, also without a seed.
        # A run that goes on from a fetched model has another ID, but needs the same held-out rows.
        seed = str(zlib.crc32(self.invite.run.encode()))
        return {
            **wandb,
            "PYTHONHASHSEED": seed,
            **os.environ,
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            site.INVITE: self.place,
            site.NAME: self.name,
            site.CHECKPOINT: str(self.checkpoint),
            site.RUN_ID: self.invite.run_id,
            site.CURVE: curve,
            site.SEED: seed,
            site.COMMAND: json.dumps([word for word in self.line.words if len(word) < LONG_WORD]),
        }

    def _was_over(self) -> bool:
        """Whether the run is known to have ended, and no syncer is left to ask.

        While a syncer answers, the command starts: it gets the final model, or a larger budget.
        """
        with suppress(OSError):
            if self._over_file.read_text() == self.invite.run_id:
                return not fetch_status(self.invite)
        with suppress(StoreError):
            if self.invite.store:  # it keeps the last status
                has_ended = load_status(store_at(self.invite.store)).get("phase") == ENDED
                return has_ended and not fetch_status(self.invite)
        return False

    def why_not_joining(self, attempt: Attempt) -> str:
        """See `Supervised`."""
        return NO_TRAINING if attempt.has("python") else NO_PYTHON

    def joined(self) -> None:
        """See `Supervised`."""
        log.info("the command has joined the run")  # some trainers hide the learner's log
        with suppress(OSError):
            delete_file(self._over_file)  # the budget may have been raised
        announce_final_loss(self.invite, self.name)

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """See `Supervised`."""
        if attempt.has("over"):
            self._note_end(attempt)
        why = attempt.last("mistake")
        if why:
            return ExitReason(site.MISTAKE, why)
        if attempt.has("over") and attempt.status == 0:
            return ExitReason(0, "the run is over")
        if attempt.is_stopped:
            return ExitReason(site.TOLD_TO_STOP, "it was told to stop, and has left the run")
        if attempt.has("over"):
            why = f"the run is over, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, f"{why}: `atoll export` saves the model")
        if attempt.last("stalled"):
            return attempt.as_failure(has_progressed=True, is_outage=False)
        if attempt.has_finished and attempt.status != 0:
            if attempt.has("done"):
                tell_done(self.invite, self.name)
            why = f"the training has finished, but then the command {attempt.ending}"
            return ExitReason(site.MISTAKE, f"{why}: see its output above. The run has its work")
        if attempt.status is None:
            why = f"the command hasn't joined within --start-s {self.line.start_s:g}"
            return ExitReason(site.MISTAKE, f"{why}: {self.why_not_joining(attempt)}")
        if attempt.status == 0 and attempt.has("joined"):
            return self._finished_early(attempt)
        if attempt.status in (0, site.MISTAKE) and not attempt.has("joining"):
            why = f"the command {attempt.ending} without joining the run"
            if attempt.status == 0:
                why += f": {self.why_not_joining(attempt)}"
            return ExitReason(site.MISTAKE, why)
        is_outage = bool(attempt.last("unreachable"))
        return attempt.as_failure(has_progressed=attempt.has("trained"), is_outage=is_outage)

    def _note_end(self, attempt: Attempt) -> None:
        with suppress(OSError):
            self._over_file.parent.mkdir(parents=True, exist_ok=True)
            self._over_file.write_text(self.invite.run_id)
        tell_final_loss(self.invite, self.name, _final_loss(attempt))

    def _finished_early(self, attempt: Attempt) -> ExitReason:
        """The command has exited with 0, but hasn't seen the run end."""
        if attempt.has("done"):
            tell_done(self.invite, self.name)
            return ExitReason(0, "the command has finished. The run ends when all sites have")
        until_s = time.monotonic() + LAST_WORK_S
        while fetch_status(self.invite).get("phase") not in (FINISHING, ENDED):
            if time.monotonic() > until_s:
                return ExitReason(
                    site.MISTAKE,
                    "the command has finished, but the run isn't over. Let its loop run for longer "
                    "than the run, or end the run with `atoll down`",
                )
            time.sleep(POLL_S)
        return ExitReason(0, "the run is over")


def _final_loss(attempt: Attempt) -> float | None:
    """The first held-out loss after the run's end. A later one may be of another model."""
    shown = (event.text.rpartition("=") for event in attempt.events if event.kind == "shown")
    losses = (float(value) for name, _, value in shown if name in HELD_OUT)
    return next(filter(math.isfinite, losses), None)
