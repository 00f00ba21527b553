"""Chooses the learners that upload a run's initial weights (*version 0*).

The model is uploaded one *fragment* at a time. `Phases` calls `ask` after every event until all
fragments are on disk. A learner is trusted unless it is one of the `guests`.

Version 0 comes from the operator, or else from a trusted learner, the *initialiser*. If that
learner dies, or sends nothing for `run.fragment_timeout_s`, the syncer asks the next one. Say that
a sends 5 of 8 fragments, and its machine dies. Two minutes later the syncer asks b. The 5 fragments
stay, and b sends the other 3.

Trusted learners with exactly the initialiser's weights are *helpers*, and upload version 0 too.
Each begins with a different fragment, and skips the fragments that are already saved. So the site
with the fastest link sends most of them. All of them already train meanwhile
(`core/learner/start.py`).
"""

from __future__ import annotations

from atoll.core.events import NEVER
from atoll.core.method.rounds import Rounds
from atoll.core.states import AWAY, LIVE

RETURN_S = 10.0
"""How long a restarted syncer waits for learners to reconnect before it picks an initialiser."""


class Initialisers:
    """Asks the initialiser and the helpers for version 0, and replaces a failed initialiser."""

    def __init__(self, rounds: Rounds):
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out

    def ask(self) -> None:
        """Make sure that somebody is asked for version 0."""
        if self.state.initialise_at_s == NEVER:  # there is no deadline, so nobody is asked
            self._choose_initialiser()
        self._choose_helpers()

    def _choose_initialiser(self) -> None:
        """Ask the next trusted learner for version 0, round robin by name."""
        state = self.state
        names = self._initialiser_candidates()
        if not names:
            return
        later = [name for name in names if name > state.initialiser]
        state.initialiser = later[0] if later else names[0]
        state.initialiser_life = state.roster.members[state.initialiser].incarnation
        state.initialise_at_s = state.now_s + self.run.fragment_timeout_s
        self.out.note("initialiser", f"asking {state.initialiser} for the initial weights")
        self.out.notify([state.initialiser])

    def _initialiser_candidates(self) -> list[str]:
        """The names of the learners that are best suited to send version 0, sorted."""
        state = self.state
        trusted = [member for member in state.roster.everybody() if member.name not in state.guests]
        here = [member for member in trusted if member.state != AWAY]
        if state.now_s < state.restarted_s + RETURN_S and len(here) < len(trusted):
            return []  # the first to come back may have other weights than the saved fragments
        # Prefer learners that train from the weights chosen so far. With any other version 0, they
        # would lose their work. Skip the previous initialiser, which has failed.
        preferred = [
            member
            for member in here
            if (member.step or member.incarnation in state.helpers)
            and member.name != state.initialiser
        ]
        live = [member for member in here if member.state == LIVE]
        best = preferred or live or here
        return sorted(member.name for member in best)

    def _choose_helpers(self) -> None:
        """Announce the digest of the initialiser's weights, and ask matching learners to help."""
        state = self.state
        initialiser = state.roster.current(state.initialiser, state.initialiser_life)
        if initialiser is None or not initialiser.report.initial_digest:
            return
        if state.initial_digest != initialiser.report.initial_digest:
            state.initial_digest = initialiser.report.initial_digest
            self.out.notify(state.roster.members)
        others = [member for member in state.roster.everybody() if member is not initialiser]
        matching = [
            member
            for member in others
            if member.report.initial_digest == state.initial_digest
            and member.name not in state.guests
        ]
        # More helpers than fragments would only send the same ones.
        helpers = [member.incarnation for member in matching[: len(state.fragments)]]
        if helpers != state.helpers:
            state.helpers = helpers
            self.out.notify(member.name for member in others)

    def stop_asking(self) -> None:
        """Cancel the initialiser's deadline and dismiss its helpers, when a new phase begins."""
        self.state.initialise_at_s = NEVER
        self.state.helpers = []

    def release(self) -> None:
        """Stop asking the current initialiser for version 0. `ask` then chooses another."""
        self.out.notify([self.state.initialiser])
        self.state.initialise_at_s = NEVER
        self.state.initialiser_life = 0

    def tick(self) -> None:
        """Give up on the learner that was asked for version 0, if its deadline has passed."""
        state = self.state
        if state.initialise_at_s <= state.now_s:
            name = state.initialiser
            self.out.note("initialiser_late", f"{name} didn't send the initial weights in time")
            self.release()
