"""Runs each fragment's last round, which collects the sites' remaining work when a run is ending.

A last round has no `Round` object, and no quorum closes it. The fragment of the model is *called*
(requested from the sites), and the pseudo-gradients that arrive wait in `Fragment.fallback`. Once
no site is awaited any more, they are merged. When nothing is left to merge, the fragment is
`final`, and no longer changes.

`ending.py` decides which fragments to call next, and which sites to wait for. It has an example.
"""

from __future__ import annotations

from atoll.core.events import NEVER
from atoll.core.method import ending
from atoll.core.method.fragment import Fragment
from atoll.core.method.rounds import Rounds
from atoll.core.reasons import Reason


class LastRounds:
    """Takes over from the regular rounds while the run is finishing. `Phases` drives it."""

    def __init__(self, rounds: Rounds):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self._rounds = rounds

    def stop_rounds(self) -> None:
        """End all open rounds when the run is ending. Their pseudo-gradients become fallbacks."""
        for fragment in self.state.fragments:
            if fragment.round is not None:
                fragment.fallback.update(fragment.round.arrived)
                fragment.round = None
        self.state.call_at_s = NEVER

    def collect_last_work(self) -> None:
        """Call, merge and finalize fragments, after every event while the run is ending."""
        state = self.state
        while True:  # a fragment may be final as soon as it is called, which frees a slot for more
            for fragment in state.fragments:
                is_open = fragment.in_last_round and not fragment.final and fragment.merge is None
                if is_open and not ending.awaited(state, self.settings, self.run, fragment):
                    self._merge_or_finalize(fragment)
            fragments = ending.next_to_call(state)
            if not fragments:
                return
            for fragment in fragments:
                self._rounds.advance_round_number(fragment)
                fragment.in_last_round = True
                self._rounds.mark_changed(fragment, state.roster.members)

    def _merge_or_finalize(self, fragment: Fragment) -> None:
        """Merge a fragment's remaining work, or else mark it as final. No site is awaited any more.

        If only sites with too slow links have work left, it is dropped, because another merge would
        only delay the end.
        """
        is_worth_merging = any(
            name not in self.state.interval.too_slow for name in fragment.fallback
        )
        if is_worth_merging and self._rounds.merge_what_is_here(fragment, ending.LAST_WORK):
            return
        for _, pseudo_gradient in sorted(fragment.fallback.items()):
            self._rounds.intake.drop(
                pseudo_gradient, Reason("closed", "the fragment has had its last merge")
            )
        fragment.fallback.clear()
        fragment.final = True
