"""For a site whose loop ends before the run does: tells the syncer, and waits for the final model.

A script usually saves its model after its loop. Waiting for the other sites lets it save the run's
final model, rather than one that lacks their remaining work.
"""

from __future__ import annotations

import logging
import os
import time
from dataclasses import replace
from pathlib import Path

from atoll.common.links.endpoint import find_invite
from atoll.common.protocol import site
from atoll.common.protocol.invite import Invite
from atoll.common.syncer_client import announce_final_loss, fetch_status, tell_done
from atoll.core import problems
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.learner.errors import LearnerOverError
from atoll.learner.join import invite_or_default, join_with
from atoll.learner.learning_rate import set_current
from atoll.learner.local_model import LocalModel
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.site_options import SiteOptions

POLL_S = 1.0
log = logging.getLogger("atoll.learner")


def tell_loop_has_ended(learner: LearnerRuntime, invite: str | Path | Invite) -> None:
    """Tell the syncer that this site's loop has finished, so the run ends if no other site is
    training. Under `atoll run`, the supervisor does this when the command exits.
    """
    tell_done(_read(invite), learner.name, learner.num_steps)


def await_end(learner: LearnerRuntime, invite: str | Path | Invite) -> None:
    """Wait until the run has ended. The learner must already be closed. If the run is suspended
    instead, this exits or raises, so that the script doesn't save an unfinished model.
    """
    found = _read(invite)
    log.info("the loop has ended: waiting for the other sites, and for the final model")
    while (status := fetch_status(found)).get("phase") != ENDED:
        if status.get("phase") == SUSPENDED:
            reason = Reason.of(SUSPENDED, problems.SiteSuspended(status["why"]))
            reason = reason.worded_for(site.audience())
            if site.is_supervised():
                site.go_home(reason)  # exits, and tells `atoll run` not to restart this site
            raise LearnerOverError(str(reason))
        # The status is empty while the syncer is unreachable. Repeat our message until it shows up.
        if status and learner.name not in status["finished"]:
            tell_done(found, learner.name, learner.num_steps)
        # Promise a final evaluation, so that the syncer keeps running until we have the model.
        announce_final_loss(found, learner.name)
        time.sleep(POLL_S)


def install_final_model(
    learner: LearnerRuntime, local: LocalModel, invite: str | Path | Invite, options: SiteOptions
) -> None:
    """Wait until the run has ended, and load its final weights into the model."""
    await_end(learner, invite)
    os.environ.pop(site.MUST_TRAIN, None)  # this site has trained, so it may join an ended run
    # Joining a run that has ended installs its final model.
    join_with(None, replace(local, optimizers=()), invite, learner.name, options).close()
    set_current(learner)  # or `unedited/` would think that the script has called `join` itself


def _read(invite: str | Path | Invite) -> Invite:
    """Return the contents of the given invite, or of the one in the environment."""
    invite = invite_or_default(invite)
    return invite if isinstance(invite, Invite) else find_invite(invite)
