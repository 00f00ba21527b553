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

from atoll.common.observe.held_out import HELD_OUT
from atoll.common.observe.status import load_status
from atoll.common.protocol import site
from atoll.common.protocol.invite import Invite
from atoll.common.store import StoreError
from atoll.common.store.places import store_at
from atoll.common.watcher import announce_final_loss, fetch_status, tell_done, tell_final_loss
from atoll.core import problems
from atoll.core.explain import explain
from atoll.core.reasons import ENDED
from atoll.core.states import FINISHING
from atoll.deleting import delete_file
from atoll.launcher.node.endings import LEFT_EARLY, RUN_IS_OVER, Attempt, ExitReason, after_attempt
from atoll.launcher.node.restarts import FailedStart
from atoll.launcher.node.supervisor import CommandLine
from atoll.learner.unedited import boot

LAST_WORK_S, POLL_S = 3.0, 0.5
"""How long a leaving learner's last work may take to end the run, and how often to ask."""
RESTART_S = 30.0
"""How long a syncer may take to start again."""
LONG_WORD = 100
"""Such a word is no option with a number, and a variable's size is limited."""
OVER_ALREADY = problems.ModelNotSaved("the run is over, and its syncer has exited")

log = logging.getLogger("atoll.run")


@dataclass(frozen=True, slots=True)
class SiteProgram:
    """A `Program`. It gives `line` its environment. `place` is where `invite` was read from."""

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
        """See `Program`."""
        if self._was_over():
            return ExitReason(0, explain(OVER_ALREADY, site.audience()))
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
        """See `Program`."""
        return attempt.why_not_joining

    def joined(self) -> None:
        """See `Program`."""
        log.info("the command has joined the run")  # some trainers hide the learner's log
        with suppress(OSError):
            delete_file(self._over_file)  # the budget may have been raised
        announce_final_loss(self.invite, self.name)

    def ended(self, attempt: Attempt) -> ExitReason | FailedStart:
        """See `Program`."""
        if attempt.has_seen_end:
            self._note_end(attempt)
        if attempt.finished_steps is not None:
            self._tell_done(attempt.finished_steps)
        end = after_attempt(attempt, self.line.start_s, site.audience())
        return RUN_IS_OVER if end == LEFT_EARLY and self._is_run_ending() else end

    def _note_end(self, attempt: Attempt) -> None:
        with suppress(OSError):
            self._over_file.parent.mkdir(parents=True, exist_ok=True)
            self._over_file.write_text(self.invite.run_id)
        tell_final_loss(self.invite, self.name, _final_loss(attempt))

    def _tell_done(self, steps: int) -> None:
        """The syncer may be restarting. If it stays away, `atoll up` tells it later."""
        until_s = time.monotonic() + RESTART_S
        while not tell_done(self.invite, self.name, steps) and time.monotonic() < until_s:
            time.sleep(POLL_S)

    def _is_run_ending(self) -> bool:
        """The last work of a command that has just left may be all that the run needed."""
        until_s = time.monotonic() + LAST_WORK_S
        while fetch_status(self.invite).get("phase") not in (FINISHING, ENDED):
            if time.monotonic() > until_s:
                return False
            time.sleep(POLL_S)
        return True


def _final_loss(attempt: Attempt) -> float | None:
    """The first held-out loss after the run's end. A later one may be of another model."""
    shown = (event.text.rpartition("=") for event in attempt.events if event.kind == "shown")
    losses = (float(value) for name, _, value in shown if name in HELD_OUT)
    return next(filter(math.isfinite, losses), None)
