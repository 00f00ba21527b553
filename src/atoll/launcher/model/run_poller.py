"""Polls a run for `atoll.follow` (`follow.py`), and has a `Follower` download its newest model.

A model is synced in *fragments*, each with its own version number. The model's version is the sum
of these. A `Follower` keeps the downloaded fragments in memory, and doesn't touch the user's model.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from concurrent.futures import Executor
from contextlib import contextmanager, suppress
from threading import Event

from atoll.common.links import LinkBrokenError, LinkError
from atoll.common.protocol.invite import Invite
from atoll.common.syncer_client import UnreachableError, ask_to_stop
from atoll.common.watcher import Watcher
from atoll.learner.follower import Follower

POLL_S = 1.0
DOWNLOAD_S = 60.0
"""How long a failing download is retried, before the run is polled again."""
LONGEST_SILENCE_S = 600.0
"""Raise an error if the syncer doesn't answer for this long. A restart takes much less."""

log = logging.getLogger("atoll.follow")


class RunPoller:
    """What a run's syncer has last reported. It has no lock: only one thread may poll at a time."""

    def __init__(self, invite: Invite) -> None:
        self._watcher = Watcher(invite)
        self.num_tokens = 0
        """The number of tokens that the run has trained on."""
        self._newest_version = 0
        """The version of the syncer's model."""
        self.wants_stop = False
        """Set this to end the run. The next poll passes the request to the syncer."""
        self.has_final_version = False
        """Whether the run has ended, and its last version is downloaded."""

    def wait_for_model(self) -> None:
        """Wait until the run has begun to train, so that it has a model to download."""
        while self._poll_phase() not in ("training", "finishing", "ended"):
            time.sleep(POLL_S)

    def download_newest(self, follower: Follower, timeout_s: float = DOWNLOAD_S) -> None:
        """Poll the run, and download its newest version."""
        if not self.has_final_version:
            has_ended = self._poll_phase() == "ended"
            self._download(follower, has_ended, timeout_s)

    def download_if_ended(self, follower: Follower) -> None:
        """Poll the run, and download its final version if it has ended."""
        if not self.has_final_version and self._poll_phase() == "ended":
            self._download(follower, has_ended=True, timeout_s=DOWNLOAD_S)

    @contextmanager
    def watching_for_end(self, follower: Follower, pool: Executor) -> Iterator[None]:
        """Keep calling `download_if_ended` in a thread of `pool` while the `with` block runs.

        The syncer exits a few seconds after its learners do. Without this, the final version would
        be lost if the run ended during a long evaluation.
        """
        is_block_over = Event()

        def watch() -> None:
            while not is_block_over.wait(POLL_S):
                self.download_if_ended(follower)

        watching = pool.submit(watch)
        try:
            yield
        finally:
            is_block_over.set()
        watching.result()

    def _download(self, follower: Follower, has_ended: bool, timeout_s: float) -> None:
        with suppress(LinkBrokenError):  # `_poll_phase` raises if the link stays down
            versions = follower.poll(timeout_s)
            # A bucket or shared folder may show the last versions later than it shows the status.
            self.has_final_version = has_ended and sum(versions) >= self._newest_version

    def _poll_phase(self) -> str:
        """Poll the syncer, and return the run's phase (the last known phase if there is no answer).

        This also updates the token count and the newest version, and sends a pending request to
        stop.
        """
        poll, invite = self._watcher.poll(), self._watcher.invite
        who = "the store" if poll.is_store_at_fault else "the syncer"
        if poll.silent_s > LONGEST_SILENCE_S:
            raise LinkError(
                f"{who} for run {invite.run!r} hasn't answered for {poll.silent_s:.0f} s "
                f"({poll.why}): get {who} running again, then restart this script"
            )
        if poll.why and not poll.silent_s:  # the first poll without an answer
            text = "%s isn't responding; waiting up to %.0f s for run %r: %s"
            log.warning(text, who, LONGEST_SILENCE_S, invite.run, poll.why)
        phase = str(poll.status.get("phase", ""))
        if self.wants_stop and phase == "training":
            with suppress(UnreachableError):  # try again next time
                ask_to_stop(invite)
        self.num_tokens = int(poll.status.get("trained", 0))
        self._newest_version = sum(
            fragment["version"] for fragment in poll.status.get("fragments", ())
        )
        return phase
