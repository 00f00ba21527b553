"""The control connections between the syncer and the learners.

A `Link` carries small control messages, never tensors. It is either a WebSocket
(`api/control_socket.py`) or files in a bucket (`api/mailbox.py`); the driver treats both alike.
Each link has a *pass*, the access credential from the learner's invite.

Everything here runs on the control thread.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable

from atoll.common.protocol.passes import Pass
from atoll.core.messages import LearnerReport
from atoll.syncer import Refusal

REFUSED = 1008
GOING_AWAY = 1001
"""WebSocket close codes: "policy violation" and "going away"."""


class Link(ABC):
    """Carries the control messages of one learner process."""

    def __init__(self, pass_: Pass) -> None:
        self.pass_ = pass_
        self.learner = ""
        self.process = ""
        """The learner's name and its process's ID. Both are empty until the first message."""
        self.received = self.sent = 0
        """Bytes of tiles that the learner has uploaded and downloaded."""
        self.why = ""
        """Why the syncer closed this link; empty if it hasn't."""
        self.is_revoked = False
        """Whether the syncer closed this link because its invite was revoked."""

    @property
    def is_closed(self) -> bool:
        """Whether the syncer has closed this link."""
        return bool(self.why)

    @abstractmethod
    def send(self, frame: str) -> None:
        """Queue a message for sending."""

    @abstractmethod
    def close(self, code: int, reason: str) -> None:
        """Send the queued messages, then close with this reason. This leads to a call of
        `Reception.link_ended`.
        """


class LinkBook(dict[tuple[str, str], Link]):
    """The control connections, keyed by learner and process."""

    def register(self, link: Link, report: LearnerReport, members: Callable[[], list[str]]) -> None:
        """Register a link when its first message arrives. `members` lists the learner names in use.

        Raises Refusal if the invite has reached its limit on learners, or if a later message on the
        link claims to be from another learner or process.
        """
        who = (report.learner, report.process)
        if not link.learner:
            self._check_capacity(link.pass_, report.learner, members())
            link.learner, link.process = who
            if who in self:
                self[who].close(GOING_AWAY, "the same process opened a newer connection")
            self[who] = link
        elif who != (link.learner, link.process):
            raise Refusal(403, "foreign", f"this connection belongs to {link.learner}")

    def _check_capacity(self, pass_: Pass, learner: str, members: list[str]) -> None:
        """Raise Refusal if an invite such as `gpu-*` already has as many learners as it allows.

        This counts all names that match, because after a restart the syncer no longer knows which
        pass each learner joined with.
        """
        others = {*members, *(name for name, _ in self)} - {learner}
        num_others = len([name for name in others if pass_.admits(name)])
        if pass_.learners and num_others >= pass_.learners:
            raise Refusal(
                503,
                "full",
                f"this invite allows {pass_.learners} sites named {pass_.name} at a time, and "
                "that limit has been reached: stop one, or create an invite with a higher limit: "
                f"`atoll invite RUN '{pass_.name}' --sites {2 * pass_.learners}`",
                retry_s=1,
            )
