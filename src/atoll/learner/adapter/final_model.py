"""What a site does when its loop has ended before the run: tell the run, and wait for its model."""

from __future__ import annotations

import logging
import os
import time
from dataclasses import replace
from pathlib import Path

from atoll.common.links.endpoint import find_invite
from atoll.common.protocol import site
from atoll.common.protocol.invite import Invite
from atoll.common.watcher import announce_final_loss, fetch_status, tell_done
from atoll.core import problems
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.learner.errors import LearnerOverError
from atoll.learner.join import LocalModel, invite_or_default, join_with
from atoll.learner.learning_rate import set_current
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions

POLL_S = 1.0
log = logging.getLogger("atoll.learner")


def tell_loop_has_ended(learner: LearnerRuntime, invite: str | Path | Invite) -> None:
    """The run ends if no other site is training. `atoll run` says this when its command ends."""
    tell_done(_read(invite), learner.name, learner.num_steps)


def await_end(learner: LearnerRuntime, invite: str | Path | Invite) -> None:
    """Wait for the other sites' loops. The learner is closed by now. If the run is suspended, this
    doesn't return, because the script would save an unfinished model.
    """
    found = _read(invite)
    log.info("the loop has ended: waiting for the other sites, and for the final model")
    while (status := fetch_status(found)).get("phase") != ENDED:
        if status.get("phase") == SUSPENDED:
            reason = Reason.of(SUSPENDED, problems.SiteSuspended(status["why"]))
            reason = reason.worded_for(site.audience())
            if site.is_supervised():
                site.go_home(reason)
            raise LearnerOverError(str(reason))
        if status and learner.name not in status["finished"]:
            tell_done(found, learner.name, learner.num_steps)
        announce_final_loss(found, learner.name)  # so that the syncer waits for us
        time.sleep(POLL_S)


def install_final_model(
    learner: LearnerRuntime, local: LocalModel, invite: str | Path | Invite, options: SiteOptions
) -> None:
    """Wait for the run's end, and load its model."""
    await_end(learner, invite)
    os.environ.pop(site.MUST_TRAIN, None)  # it has trained
    # Whoever joins after the end gets the final model.
    join_with(None, replace(local, optimizers=()), invite, learner.name, options).close()
    set_current(learner)  # or the hooks would think that the script has joined by itself


def _read(invite: str | Path | Invite) -> Invite:
    invite = invite_or_default(invite)
    return invite if isinstance(invite, Invite) else find_invite(invite)
