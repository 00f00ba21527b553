"""What the syncer knows about one *fragment*: a part of the model that is merged on its own.

In a *round*, the syncer *calls* the fragment, asking the learners for their *pseudo-gradients*: the
changes that their training has made to it. Merging those gives the fragment's next *version*.

    the fragment is                  shown by               until
    at rest                          `at_rest`              it is called
    collecting pseudo-gradients      `round`                the round closes
    being merged                     `merge`                the new version is on disk
    waiting to retry a failed merge  `merge`, `retry_at_s`  the merge is ordered again
    finished                         `final`                the run goes back to training, if ever
Points in time are on the syncer's clock, and `NEVER` is infinity.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from atoll.core.effects import Merge
from atoll.core.events import NEVER
from atoll.core.ids import LastMerged, PseudoGradient, PseudoGradientId
from atoll.core.method.quorum import Round

RECENT_VERSIONS = 3
"""A learner whose last merge is more than this many versions ago isn't expected to send work."""


@dataclass(slots=True)
class Fragment:
    """One fragment of the model: its version, its round or merge, and waiting pseudo-gradients."""

    number: int
    version: int = -1
    """The newest version on disk; -1 until the initial weights (version 0) are saved."""
    digest: str = ""
    """The checksum of that version's weights."""
    published_s: float = 0.0
    """When that version was published."""
    changed_in_news: int = 1
    """The syncer sends numbered `News` messages to the learners (`news.py`). This is the number of
    the first one that includes the fragment's current state."""
    merged_tokens: int = 0
    """The tokens in all merges of this fragment."""
    merged_length: int = 0
    """How much of the run's length is merged into this fragment, usually in samples."""
    last_merged: dict[str, LastMerged] = field(default_factory=dict)
    """The last merged pseudo-gradient of each learner, by the learner's name."""
    data_lead_steps: dict[str, float] = field(default_factory=dict)
    """How many steps each dataset is ahead of the slowest (`workload/share_weights.py`)."""

    round: Round | None = None
    """The open round, if there is one."""
    round_number: int = 0
    """The number of the newest round."""
    calls: list[tuple[int, float]] = field(default_factory=list)
    """The number and the start time of each of the last few rounds, oldest first."""
    recent_link_intervals: list[int] = field(default_factory=lambda: [0])
    """The *sync interval* is the number of training steps between two merges of a fragment. Slow
    network links make it longer. For each recent call, this has the longest interval that the links
    needed before the next call. So the last entry may still grow."""
    fallback: dict[str, PseudoGradient] = field(default_factory=dict)
    """Late pseudo-gradients that wait for the next round, by learner."""
    last_refusal: str = ""
    """The reason for the latest refusal of a pseudo-gradient. Each merge clears it."""

    merge: Merge | None = None
    """The merge that has been ordered, until it is on disk."""
    closed_s: float = 0.0
    """When the last round closed, and its merge was first ordered."""
    retry_at_s: float = NEVER
    """When to order a failed merge again."""
    retry_pause_s: float = 0.0
    """The current backoff between two such attempts."""

    in_last_round: bool = False
    """Whether the run is ending, and the learners were asked for their last work (`ending.py`)."""
    final: bool = False
    """Whether the fragment has had its last merge."""

    def called_s(self, number: int) -> float:
        """When round `number` was called, or infinity if it never was. For a round too old to be in
        `calls`, returns the time of the oldest call there.
        """
        if number <= 0:
            return NEVER
        times_s = (at_s for round_number, at_s in self.calls if round_number >= number)
        return next(times_s, NEVER)

    @property
    def last_call_s(self) -> float:
        """When the fragment's newest round began."""
        return self.calls[-1][1]

    @property
    def needed_steps(self) -> int:
        """The longest sync interval that the network links have needed in its recent rounds."""
        return max(self.recent_link_intervals)

    @property
    def at_rest(self) -> bool:
        """Whether the fragment has neither an open round nor a merge under way."""
        return self.round is None and self.merge is None

    def discard_volatile(self) -> None:
        """Discard what a crash loses: the open round, the merge and waiting pseudo-gradients."""
        self.round = self.merge = None
        self.retry_at_s, self.retry_pause_s = NEVER, 0.0
        self.fallback = {}
        self.in_last_round = self.final  # an unfinished last round has to begin again

    def has(self, id: PseudoGradientId) -> bool:
        """Whether this pseudo-gradient is waiting here or is being merged."""
        return any(kept.id == id for kept in self.pseudo_gradients_of(id.learner))

    def has_merged(self, id: PseudoGradientId) -> bool:
        """Whether the work of this pseudo-gradient is merged, perhaps as part of a newer one.

        A learner gets a new `incarnation` each time it joins, so numbers only compare within one.
        """
        last_merged = self.last_merged.get(id.learner)
        return bool(
            last_merged
            and last_merged.incarnation == id.incarnation
            and last_merged.number >= id.number
        )

    def has_recent_work_of(self, name: str) -> bool:
        """Whether one of the last few versions contains work of this learner.

        This is true for every learner while the fragment has only had a few versions.
        """
        last_merged = self.last_merged.get(name)
        return self.version - (last_merged.version if last_merged else 0) <= RECENT_VERSIONS

    def pseudo_gradients_of(self, name: str) -> list[PseudoGradient]:
        """The pseudo-gradients of this learner that may still be merged."""
        waiting = []
        if name in self.fallback:
            waiting.append(self.fallback[name])
        if self.round is not None and name in self.round.arrived:
            waiting.append(self.round.arrived[name])
        if self.merge is not None:
            waiting += [term.pseudo_gradient for term in self.merge.terms if term.learner == name]
        return waiting
