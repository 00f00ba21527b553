"""`atoll.follow`: repeatedly loads the merged model during a run, for example to evaluate it.

The caller connects as an observer, and doesn't train. The syncer exits a few seconds after its
learners do, possibly while the caller is in the middle of a long evaluation. During each
evaluation, a thread therefore watches for the end of the run and downloads the final version before
the syncer exits.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from threading import Event

from torch import nn

from atoll.common.links import LinkBrokenError, LinkError
from atoll.common.protocol.invite import Invite
from atoll.common.syncer_client import UnreachableError, ask_to_stop, tell_evaluation
from atoll.common.watcher import Watcher
from atoll.launcher.config.lookup import invite_at
from atoll.learner.follower import Follower, follow_run
from atoll.tensors.describe import describe
from atoll.threads import thread_pool

POLL_S = 1.0
LONGEST_SILENCE_S = 600.0
"""Raise an error if the syncer doesn't answer for this long. A restart takes much less."""

log = logging.getLogger("atoll.follow")


class FollowedRun:
    """The iterable that `follow` returns.

    Each iteration loads a new version into the model, and yields the number of tokens that the run
    has trained on so far.
    """

    def __init__(self, model: nn.Module, invite: Invite):
        described = describe(model)
        self._tensors = {**described.tensors, **described.frozen}
        self._watcher = Watcher(invite)
        self._tokens = 0
        """The number of tokens that the run has trained on, from the syncer's latest status."""
        self._newest_version = 0
        """The model's version in that status. A model is synced in *fragments*, and its version is
        the sum of theirs."""
        self._wants_stop = False
        """Set by `stop`. The next poll, in either thread, passes the request to the syncer."""
        self._has_final = False
        """Whether the run has ended, and its last version is downloaded."""
        self._follower: Follower | None = None
        """Downloads the model for `refresh`. An iteration has a follower of its own."""
        self._loaded: tuple[int, ...] = ()
        """The version of each fragment that `refresh` has last loaded into the model."""

    def __iter__(self) -> Iterator[int]:
        """Iterate until the run has ended and its last version is loaded. Raises LinkError if the
        syncer hasn't answered for ten minutes.
        """
        while self._poll_phase() not in ("training", "finishing", "ended"):
            time.sleep(POLL_S)
        with follow_run(self._watcher.invite) as follower, thread_pool("follow", 1) as pool:
            evaluated: tuple[int, ...] = ()
            while True:
                self._poll_and_download(follower, wants_newest=not self._wants_stop)
                if follower.versions != evaluated:
                    evaluated = follower.versions
                    follower.load_into(self._tensors)
                    # The thread only polls while the caller has control, so no lock is needed.
                    is_evaluated = Event()
                    watching = pool.submit(self._watch_for_end, follower, is_evaluated)
                    try:
                        yield self._tokens
                    finally:
                        is_evaluated.set()
                    watching.result()
                elif self._has_final:
                    return
                else:
                    time.sleep(POLL_S)

    def refresh(self) -> int:
        """Load the newest version now, and return its number. Compare it with `Learner.version`.

        If the syncer is unreachable, the model is left unchanged. After ten minutes without an
        answer, this raises LinkError.
        """
        if self._follower is None:
            self._follower = follow_run(self._watcher.invite)
        self._poll_and_download(self._follower, wants_newest=True, patience_s=POLL_S)
        if self._follower.versions != self._loaded:
            self._loaded = self._follower.versions
            self._follower.load_into(self._tensors)
        return sum(self._loaded)

    @property
    def has_ended(self) -> bool:
        """Whether the run is over. If so, the model holds the final version."""
        return self._has_final

    def close(self) -> None:
        """Close the connections."""
        if self._follower is not None:
            self._follower.close()
            self._follower = None

    def report(self, loss: float) -> None:
        """Show a held-out loss on the run's dashboard."""
        tell_evaluation(self._watcher.invite, loss)

    def stop(self) -> None:
        """End the run early. The loop still gets the final version."""
        self._wants_stop = True

    def _watch_for_end(self, follower: Follower, is_evaluated: Event) -> None:
        """Poll until `is_evaluated` is set, and download the final version if the run ends."""
        while not is_evaluated.wait(POLL_S):
            self._poll_and_download(follower, wants_newest=False)

    def _poll_and_download(
        self, follower: Follower, wants_newest: bool, patience_s: float = 60.0
    ) -> None:
        """Poll the run. Download its newest version if that is wanted, or the run has ended."""
        if self._has_final:
            return
        has_ended = self._poll_phase() == "ended"
        if wants_newest or has_ended:
            with suppress(LinkBrokenError):  # `_poll_phase` raises if the link stays down
                downloaded = follower.poll(patience_s)
                # A store may show the last versions later than it shows the status.
                self._has_final = has_ended and sum(downloaded) >= self._newest_version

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
        if self._wants_stop and phase == "training":
            with suppress(UnreachableError):  # try again next time
                ask_to_stop(invite)
        self._tokens = int(poll.status.get("trained", 0))
        self._newest_version = sum(
            fragment["version"] for fragment in poll.status.get("fragments", ())
        )
        return phase


def follow(model: nn.Module, *, invite: str | Path | Invite) -> FollowedRun:
    """Repeatedly load the merged model during a run, to evaluate it or to generate with it.

    `model` needs the same architecture as the learners' model. Its weights are overwritten.
    `invite` is the invite file or the run's folder::

        run = atoll.follow(model, invite="run.invite")
        for tokens in run:
            if is_good_enough(model):
                run.stop()
    """
    return FollowedRun(model, invite if isinstance(invite, Invite) else invite_at(Path(invite)))
