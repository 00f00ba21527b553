"""Works out what the path of an upload or download refers to, and whether its sender may use it.

An upload is one fragment of a learner's pseudo-gradient, or of version 0 (the initial weights):

    pseudo-gradients/anna.2.17/3    fragment 3 of the 17th pseudo-gradient of anna's 2nd incarnation
    initial/3                       fragment 3 of version 0

A learner gets a new *incarnation* each time it joins, and its *pass* is the access credential in
its invite. Each tile of an upload (`tile_gate.py`) and its final commit (`commits.py`) are
resolved here, so an upload that can't be used is refused at its first tile.

The *core* is the state machine that makes the syncer's decisions, and `open_run().state` is its
state. Everything here runs on its thread, the control thread. `open_run()` refuses the request
while no site has sent the model's layout yet.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from atoll.common.protocol.constants import INITIAL, PSEUDO_GRADIENT
from atoll.common.protocol.passes import Pass, Role
from atoll.common.store.log.chain import ALL, Chain
from atoll.core import events as ev
from atoll.core.ids import PseudoGradientId
from atoll.core.method.roster import Member
from atoll.core.reasons import LIFE_OVER, Reason
from atoll.syncer import Refusal, unavailable_error
from atoll.syncer.api.reception import Reception
from atoll.syncer.uploads import MERGED, Reserved
from atoll.tensors.tiles import Tile, bytes_of

STATUS_OF_CODE = {"closed": 410, "counted": 410, "non_finite": 422}
"""The HTTP status for a rejected pseudo-gradient, by the reason's code: the fragment has had its
last merge, a newer pseudo-gradient is merged, or values are infinite or NaN. The default is 409.
"""

_PSEUDO_GRADIENT = re.compile(r"([A-Za-z0-9_-]{1,64})\.(0|[1-9][0-9]{0,14})\.([1-9][0-9]{0,14})\Z")
"""Matches learner.incarnation.number, such as `anna.2.17`, without leading zeros."""
NUMBER = re.compile(r"[0-9]{1,9}\Z")


@dataclass(frozen=True)
class UploadTarget:
    """What an upload's path refers to: one fragment of a pseudo-gradient or of version 0.

    Open uploads are looked up by `(id, fragment)`, so version 0 needs an `id` too. It gets a
    made-up one that names its sender, with the number 0. Pseudo-gradients are numbered from 1.
    """

    id: PseudoGradientId
    fragment: int
    learner: str
    """The sender; empty if that is the operator, or if version 0 is already on disk."""
    is_done: bool
    """Whether the bytes are no longer needed: they are already merged, or version 0 is on disk."""

    @property
    def is_initial(self) -> bool:
        """Whether this is version 0, rather than a pseudo-gradient."""
        return self.id.number == 0

    @property
    def path(self) -> str:
        """The upload's path, relative to the run's root."""
        template = INITIAL if self.is_initial else PSEUDO_GRADIENT
        return template.format(id=self.id, fragment=self.fragment)


class TransferTargets:
    """Resolves paths against the run's current state. Its methods raise Refusal."""

    def __init__(self, reception: Reception) -> None:
        self._reception = reception
        self._driver = reception.driver
        self._context = reception.driver.context

    def resolve(
        self, pass_: Pass, claimed_name: str, id_text: str | None, fragment_text: str
    ) -> UploadTarget:
        """Resolve an upload's path. Raises Refusal if the upload can never be used. For version 0,
        `id_text` is None, and the sender is the learner that the request names (`claimed_name`).
        """
        fragment = self.parse_fragment(fragment_text)
        if id_text is None:
            return self._initial_target(pass_, claimed_name, fragment)
        return self._pseudo_gradient_target(pass_, id_text, fragment)

    def _initial_target(self, pass_: Pass, claimed_name: str, fragment: int) -> UploadTarget:
        """The target for an upload of a fragment's initial weights (version 0)."""
        files_by_fragment = self._driver.open_run().parameters.chains
        if fragment in files_by_fragment:  # its version 0 is already saved
            return UploadTarget(PseudoGradientId("", 0, 0), fragment, "", is_done=True)
        if pass_.allows(Role.OPERATOR) and not claimed_name:
            # The run's operator, not a learner, uploads an earlier run's model to continue it.
            id = PseudoGradientId("(version 0 from the operator)", 0, 0)
            return UploadTarget(id, fragment, "", is_done=False)
        initialiser = self._initialiser(claimed_name)
        learner = initialiser.name
        _check_name(pass_, learner)
        self._reception.check_invite(learner, pass_)
        id = PseudoGradientId(f"(version 0 from {learner})", initialiser.incarnation, 0)
        return UploadTarget(id, fragment, learner, is_done=False)

    def _pseudo_gradient_target(self, pass_: Pass, id_text: str, fragment: int) -> UploadTarget:
        """The target for an upload of the pseudo-gradient whose ID is `id_text`."""
        driver = self._driver
        match = _PSEUDO_GRADIENT.match(id_text)
        if match is None:
            raise Refusal(
                404, "unknown_path", "a pseudo-gradient is named learner.incarnation.number"
            )
        id = PseudoGradientId(match[1], int(match[2]), int(match[3]))
        _check_name(pass_, id.learner)
        is_in_memory = driver.uploads.find((id, fragment)) is not None
        if not is_in_memory and self._is_merged_or_refuse(id, fragment):
            return UploadTarget(id, fragment, id.learner, is_done=True)
        self._reception.check_invite(id.learner, pass_)
        return UploadTarget(id, fragment, id.learner, is_done=False)

    def _initialiser(self, claimed_name: str) -> Member:
        """The learner that is sending version 0: `claimed_name`, or the learner that the core
        chose if the request names none. Raises Refusal unless the core asked that learner for the
        initial weights.
        """
        state = self._driver.open_run().state
        member = state.roster.present(claimed_name or state.initialiser)
        if member is None or not state.is_asked_for_initial(member):
            raise Refusal(409, "not_initialiser", "it wasn't asked for the initial weights")
        return member

    def _is_merged_or_refuse(self, id: PseudoGradientId, fragment: int) -> bool:
        """For a pseudo-gradient that isn't in memory: True if it was merged, False if it should be
        uploaded.

        Raises Refusal if it can never be merged, which avoids a wasted upload. Only the
        pseudo-gradient's ID is known at this point. The core does the full check when the
        pseudo-gradient arrives (`core/method/admission.py`).
        """
        why_dropped = self._driver.uploads.fate((id, fragment))  # only known for recent uploads
        if why_dropped == MERGED:
            return True
        if why_dropped is not None:
            raise rejection_error(why_dropped)
        # Otherwise, work it out from the core's state.
        state = self._driver.open_run().state
        fragment_state = state.fragments[fragment]
        member = state.roster.members.get(id.learner)
        if fragment_state.has_merged(id):  # this one, or a later one of the same learner
            last_merged = fragment_state.last_merged[id.learner]
            if last_merged.number == id.number:
                return True
            raise rejection_error(
                Reason("counted", f"version {last_merged.version} has a newer pseudo-gradient")
            )
        if member is None or member.incarnation != id.incarnation:
            raise rejection_error(Reason(LIFE_OVER, f"{id} is from before {id.learner} rejoined"))
        if fragment_state.final:
            raise rejection_error(Reason("closed", f"fragment {fragment} has had its last merge"))
        return False

    def reserve(self, target: UploadTarget, pass_: Pass) -> Reserved:
        """Return the upload's memory reservation, making one if this is its first request."""
        uploads = self._driver.uploads
        key = (target.id, target.fragment)
        reserved = uploads.find(key)
        if reserved is not None:
            return reserved
        if target.is_initial:  # it needs no memory, because its tiles go straight to the store
            full_copy_name = self._context.log.new_name(target.fragment, version=0, form=ALL)
            return uploads.open(key, num_bytes=0, store_name=full_copy_name)
        num_bytes = bytes_of(self.tiles_of(target.fragment), self._context.settings.uplink)
        try:
            return uploads.open(key, num_bytes, guest_invite=pass_.name if pass_.is_guest else "")
        except Refusal as refused:
            # Queue an event for the core, so that it frees memory before the learner retries. A
            # guest (an untrusted learner) mustn't be able to trigger that.
            if refused.code == "memory" and not pass_.is_guest:
                self._context.control.ask(self._driver.open_run().tell, ev.OutOfMemory())
            raise

    def parse_fragment(self, text: str) -> int:
        """Parse the number of one of the run's fragments."""
        return parse_index(
            "fragment", text, self._driver.open_run().parameters.layout.num_fragments
        )

    def tiles_of(self, fragment: int) -> tuple[Tile, ...]:
        """The tiles of a fragment: the chunks in which it is sent."""
        return self._driver.open_run().parameters.layout.tiles[fragment]

    def newest_files(self, fragment: int) -> Chain:
        """The files that make up a fragment's newest version."""
        chain = self._driver.open_run().parameters.chains.get(fragment)
        if chain is None:
            raise unavailable_error(f"version 0 of fragment {fragment} isn't saved yet")
        return chain


def rejection_error(reason: Reason) -> Refusal:
    """The refusal for a pseudo-gradient that won't be merged."""
    return Refusal(STATUS_OF_CODE.get(reason.code, 409), reason.code, reason.sentence)


def parse_index(what: str, text: str, count: int) -> int:
    """Parse the number of one of `count` fragments or tiles (`what`)."""
    if not NUMBER.match(text) or int(text) >= count:
        raise Refusal(
            404, "unknown_path", f"there is no {what} {text[:40]!r}, only {count} of them"
        )
    return int(text)


def _check_name(pass_: Pass, learner: str) -> None:
    """Raise Refusal unless the invite may be used under this learner's name.

    An invite for a pattern such as `gpu-*` fits many names. So callers also use
    `Reception.check_invite`, which keeps a guest with one from acting as another site.
    """
    if not pass_.admits(learner):
        text = f"this invite is for {pass_.name}, so it can't be used by {learner}"
        raise Refusal(403, "name", text)
