"""Checks the invariants of a whole run (`RULES`), such as "no token is merged twice".

The checks keep their own books, so that they catch mistakes of the *cores*: the state machines of
the syncer and the learners. `Checks.handle` gets every event from every core, along with the
resulting effects and state. The simulator calls it live, and `atoll verify` calls it from the tapes
(recordings).

Tapes have no common clock, so `atoll verify` replays all of the syncer's tapes first, then the
learners'. This means that checks must not depend on how the syncer's events interleave with a
learner's.

The model is split into *fragments*. A learner uploads *pseudo-gradients*: the change that a range
of its tokens has made to one fragment. The syncer's core *orders* a merge of several of these
(`fx.Merge`, with one *term* for each), and the fragment's next version counts once it is on disk
(`ev.Merged`). `fx` has the cores' effects (decisions), `ev` their events, and `msg` the messages
between them. A *party* is the syncer or a learner.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.method.fragment import Fragment
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer.state import SyncerState

RULES = {
    "counted_once": "No pseudo-gradient or token is merged into a fragment twice.",
    "durable_before_visible": "No learner hears of a version before it is on disk.",
    "versions_rise_by_one": "Each version follows the one before it, and a restart loses none.",
    "one_digest_per_version": "Every copy of a version has the same digest.",
    "every_merge_had_its_quorum": "Each version was merged from at least K pseudo-gradients.",
    "both_sides_agree": "Learners and syncer agree on each pseudo-gradient's contents and fate.",
    "epochs_rise": "The epoch increases every time a syncer starts.",
}
"""The rules by name, as `atoll verify` prints them."""
MAY_BE_MERGED = ("died", "left", "replaced")
"""If a learner drops a pseudo-gradient for one of these reasons, it can't know whether the
pseudo-gradient was merged.
"""

UploadKey = tuple[PseudoGradientId, int]
"""Identifies a pseudo-gradient: its ID, and its fragment's number."""


@dataclass(slots=True)
class Checks:
    """Call `handle` with everything that happens, and then read `wrong`."""

    settings: ProtocolSettings
    wrong: list[tuple[str, str]] = field(default_factory=list)
    """The violations that were found, each as the name of its rule and a description."""
    num_checked: Counter[str] = field(default_factory=Counter)
    """How often each rule was checked."""
    has_gaps: bool = False
    """Whether part of the syncer's recording is missing, so learners may mention versions it lacks.
    """
    versions: dict[int, int] = field(default_factory=dict)
    """The newest version of each fragment that is on disk. A missing entry counts as -1."""
    num_merges: int = 0
    """How many versions were saved, including each fragment's initial weights."""
    merged_in: dict[UploadKey, int] = field(default_factory=dict)
    """The version that a pseudo-gradient went into."""
    merged_up_to: dict[tuple[str, int, int], int] = field(default_factory=dict)
    """The last merged token, by learner, incarnation (one stay in the run) and fragment."""
    _dropped: dict[UploadKey, str] = field(default_factory=dict)
    """The pseudo-gradients that their learners believe weren't merged, each with a reason code."""
    _pseudo_gradients: dict[UploadKey, PseudoGradient] = field(default_factory=dict)
    """The first description of each pseudo-gradient, from either side."""
    _digests: dict[tuple[int, int], str] = field(default_factory=dict)
    """The first digest that was seen, by fragment and version."""
    _orders: dict[tuple[int, int], fx.Merge] = field(default_factory=dict)
    """The merges that are ordered but not on disk yet, by fragment and version."""
    _epochs: dict[str, int] = field(default_factory=dict)
    """Each party's last epoch: a number that counts its restarts."""

    def begin(self, state: SyncerState) -> None:
        """Start with the syncer's state before its first recorded event."""
        for fragment in state.fragments:
            self._accept_version(fragment)

    def handle(self, party: str, core: Any, event: object, effects: list[fx.Effect]) -> None:
        """Check one event and its effects. `core` is None if its state isn't known."""
        match event:
            case ev.InitialStored() if event.fragment not in self.versions:
                self._on_saved(event.fragment, 0, event.digest)
            case ev.Merged():
                self._on_saved(event.fragment, event.version, event.digest)
            case ev.MergeRecovered():
                self._on_recovered(event)
            case ev.Restarted():
                self._check_restart(party, event.epoch, core)
            case msg.News():  # a learner has received the syncer's list of newest versions
                self._check_news(party, event)
        # A learner that quits forgets all its pseudo-gradients, without knowing their fate.
        is_over = any(isinstance(effect, fx.Over) for effect in effects)
        for effect in effects:
            match effect:
                case fx.Merge():
                    self._check_order(effect)
                case fx.Upload():
                    self._check_description(effect.pseudo_gradient)
                case fx.Send():  # the syncer sends that list
                    self._check_news(party, effect.message)
                case fx.Forget() if not is_over:  # a learner is done with a pseudo-gradient
                    self._check_fate(effect)

    def _check(self, rule: str, holds: bool, text: str) -> None:
        """Count a check of `rule`. Unless it `holds`, record a violation described by `text`."""
        self.num_checked[rule] += 1
        if not holds:
            self.wrong.append((rule, text))

    # ------------------------------------------------------------ versions

    def _on_saved(self, fragment: int, version: int, digest: str) -> None:
        """Note that a version is on disk, so that its pseudo-gradients now count as merged."""
        before = self.versions.get(fragment, -1)
        text = f"fragment {fragment} went from version {before} to {version}"
        self._check("versions_rise_by_one", version == before + 1, text)
        self.versions[fragment] = max(before, version)
        self.num_merges += 1
        self._check_digest(fragment, version, digest)
        order = self._orders.pop((fragment, version), None)
        if order is not None:
            for term in order.terms:
                self._check_merged_once(term.pseudo_gradient, version)

    def _on_recovered(self, event: ev.MergeRecovered) -> None:
        """Note a merge that was read back from the log. A killed syncer may not have it on tape."""
        merge = event.merge
        fragment, version = merge.fragment, merge.version
        saved = self.versions.get(fragment, -1)
        if version > saved + 1:  # the merges in between are on no tape
            self.has_gaps = True
            self.versions[fragment] = version - 1
        order = self._orders.get((fragment, version))
        if order is not None and order != merge:
            del self._orders[fragment, version]  # superseded by an attempt that isn't on tape
        if version > saved:
            self._on_saved(fragment, version, event.digest)
        self._check_digest(fragment, version, event.digest)
        # Record the merge's inputs without checking them: the tape may have had this merge already.
        for term in merge.terms:
            pseudo_gradient = term.pseudo_gradient
            self.merged_in.setdefault((pseudo_gradient.id, fragment), version)
            sender = (pseudo_gradient.id.learner, pseudo_gradient.id.incarnation, fragment)
            self.merged_up_to[sender] = max(
                pseudo_gradient.end_token, self.merged_up_to.get(sender, 0)
            )

    def _check_restart(self, party: str, epoch: int, core: Any) -> None:
        """Check that a restart has raised the syncer's epoch, and hasn't lost a saved version."""
        before = self._epochs.get(party, 0)
        self._check("epochs_rise", epoch > before, f"{party}: epoch {epoch} after {before}")
        self._epochs[party] = epoch
        if core is None:
            return
        for fragment in getattr(core.state, "fragments", ()):  # a learner has none
            saved = self.versions.get(fragment.number, -1)
            text = (
                f"fragment {fragment.number} came back with version {fragment.version}, "
                f"but {saved} was on disk"
            )
            self._check("versions_rise_by_one", fragment.version >= saved, text)
            self._accept_version(fragment)

    def _accept_version(self, fragment: Fragment) -> None:
        """Accept a version from the syncer's state, even if its merge isn't on tape."""
        if fragment.version > self.versions.get(fragment.number, -1):
            self.has_gaps = True
            self.versions[fragment.number] = fragment.version
            self._check_digest(fragment.number, fragment.version, fragment.digest)

    def _check_news(self, party: str, news: msg.News) -> None:
        """Check the versions in news that the syncer sent or a learner received."""
        for fragment in news.fragments:
            number, version = fragment.fragment, fragment.version
            saved = self.versions.get(number, -1)
            text = f"{party}: version {version} of fragment {number} was announced, "
            text += f"but only {saved} was on disk"
            self._check("durable_before_visible", version <= saved or self.has_gaps, text)
            self._check_digest(number, version, fragment.digest)

    def _check_digest(self, fragment: int, version: int, digest: str) -> None:
        """Check that a version has the same digest wherever it is mentioned."""
        first_seen = self._digests.setdefault((fragment, version), digest)
        text = (
            f"version {version} of fragment {fragment} has two digests: {first_seen} and {digest}"
        )
        self._check("one_digest_per_version", first_seen == digest, text)

    # ------------------------------------------------------------ pseudo-gradients

    def _check_order(self, order: fx.Merge) -> None:
        """Check a merge that the syncer has decided on, and remember it until it is saved."""
        self._orders[order.fragment, order.version] = order
        # K, the quorum, is the fewest pseudo-gradients in a merge. "degrade" allows just one.
        quorum = 1 if self.settings.on_quorum_loss == "degrade" else self.settings.quorum
        text = f"version {order.version} of fragment {order.fragment} was merged from "
        text += f"{len(order.terms)} pseudo-gradients, but K is {quorum}"
        self._check("every_merge_had_its_quorum", len(order.terms) >= quorum, text)
        for term in order.terms:
            self._check_description(term.pseudo_gradient)

    def _check_merged_once(self, pseudo_gradient: PseudoGradient, version: int) -> None:
        """Check that a merged pseudo-gradient wasn't merged or dropped before, even in part."""
        id, fragment = pseudo_gradient.id, pseudo_gradient.fragment
        first_token = pseudo_gradient.first_token
        key = (id, fragment)
        sender = (id.learner, id.incarnation, fragment)
        first_version = self.merged_in.setdefault(key, version)
        merged_up_to = self.merged_up_to.get(sender, 0)
        text = f"{id} is in versions {first_version} and {version} of fragment {fragment}"
        self._check("counted_once", first_version == version, text)
        text = f"{id} starts at token {first_token}, but fragment {fragment} already "
        text += f"has all tokens up to {merged_up_to}"
        is_reported = first_version != version  # by the check above
        self._check("counted_once", is_reported or first_token >= merged_up_to, text)
        self.merged_up_to[sender] = max(merged_up_to, pseudo_gradient.end_token)
        drop_reason = self._dropped.get(key, "")
        self._check(
            "both_sides_agree", not drop_reason, f"{id} is merged, but was dropped as {drop_reason}"
        )

    def _check_description(self, pseudo_gradient: PseudoGradient) -> None:
        """Check that the learner and the syncer describe a pseudo-gradient in the same way."""
        first_seen = self._pseudo_gradients.setdefault(
            (pseudo_gradient.id, pseudo_gradient.fragment), pseudo_gradient
        )
        text = f"{pseudo_gradient.id} was described as {first_seen}, and as {pseudo_gradient}"
        self._check("both_sides_agree", first_seen == pseudo_gradient, text)

    def _check_fate(self, forget: fx.Forget) -> None:
        """Check that a learner's belief about a pseudo-gradient, merged or dropped, is true."""
        key, code = (forget.id, forget.fragment), forget.reason.code
        version = self.merged_in.get(key)
        if code == "merged":
            text = f"a learner was told that {forget.id} was merged, but no version has it"
            self._check("both_sides_agree", version is not None or self.has_gaps, text)
        elif code not in MAY_BE_MERGED:
            self._dropped[key] = code
            text = f"{forget.id} is in version {version}, but was dropped as {code}"
            self._check("both_sides_agree", version is None, text)
