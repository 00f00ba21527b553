"""`atoll.follow`: repeatedly loads the merged model during a run, for example to evaluate it.

The caller connects as an observer, and doesn't train. `RunPoller` polls the syncer, and a
`Follower` holds the weights that were last downloaded. `FollowedRun` copies those weights into the
caller's model whenever their version has changed.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

from torch import nn

from atoll.common.protocol.invite import Invite
from atoll.common.syncer_client import tell_evaluation
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.model.run_poller import POLL_S, RunPoller
from atoll.learner.follower import Follower, follow_run
from atoll.tensors.describe import describe
from atoll.threads import thread_pool


class FollowedRun:
    """The iterable that `follow` returns.

    Each iteration loads a new version into the model, and yields the number of tokens that the run
    has trained on so far.
    """

    def __init__(self, model: nn.Module, invite: Invite):
        described = describe(model)
        self._tensors = {**described.tensors, **described.frozen}
        self._invite = invite
        self._poller = RunPoller(invite)
        # These two are only for `refresh`. Each `for` loop has its own.
        self._follower: Follower | None = None
        self._loaded_versions: tuple[int, ...] = ()
        """The version of each *fragment* (separately synced piece) of the caller's model."""

    def __iter__(self) -> Iterator[int]:
        """Iterate until the run has ended and its last version is loaded. Raises LinkError if the
        syncer hasn't answered for ten minutes.
        """
        poller = self._poller
        poller.wait_for_model()
        with follow_run(self._invite) as follower, thread_pool("follow", 1) as pool:
            loaded_versions: tuple[int, ...] = ()
            while True:
                if poller.wants_stop:  # after `stop`, only the final version is of interest
                    poller.download_if_ended(follower)
                else:
                    poller.download_newest(follower)
                if follower.versions != loaded_versions:
                    loaded_versions = follower.versions
                    follower.load_into(self._tensors)
                    with poller.watching_for_end(follower, pool):  # while the caller evaluates
                        yield poller.num_tokens
                elif poller.has_final_version:
                    return
                else:
                    time.sleep(POLL_S)

    def refresh(self) -> int:
        """Load the newest version now, and return its number. Compare it with `Learner.version`.

        If the syncer is unreachable, the model is left unchanged. After ten minutes without an
        answer, this raises LinkError.
        """
        if self._follower is None:
            self._follower = follow_run(self._invite)
        self._poller.download_newest(self._follower, timeout_s=POLL_S)
        if self._follower.versions != self._loaded_versions:
            self._loaded_versions = self._follower.versions
            self._follower.load_into(self._tensors)
        return sum(self._loaded_versions)

    @property
    def has_ended(self) -> bool:
        """Whether the run is over and its final version is downloaded.

        After `refresh`, the model then holds that version. In a loop, the next iteration loads it.
        """
        return self._poller.has_final_version

    def close(self) -> None:
        """Close the connections."""
        if self._follower is not None:
            self._follower.close()
            self._follower = None

    def report(self, loss: float) -> None:
        """Show a held-out loss on the run's dashboard."""
        tell_evaluation(self._invite, loss)

    def stop(self) -> None:
        """End the run early. The loop still gets the final version."""
        self._poller.wants_stop = True


def follow(model: nn.Module, *, invite: str | Path | Invite) -> FollowedRun:
    """Repeatedly load the merged model during a run, to evaluate it or to generate with it.

    `model` needs the same architecture as the learners' model. Its weights are overwritten.
    `invite` is an invite file or the run's folder. `stop` needs the folder, or an operator's
    invite::

        run = atoll.follow(model, invite="reef")
        for tokens in run:
            if is_good_enough(model):
                run.stop()
    """
    return FollowedRun(model, invite if isinstance(invite, Invite) else invite_at(Path(invite)))
