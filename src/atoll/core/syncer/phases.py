"""The phases of a run, from version 0 to its end.

    initialising   nothing is merged until version 0 of every fragment is on disk
    training       until the run's data is trained (`progress.py`), or somebody stops the run
    finishing      the sites stop, and send their remaining work (`ending.py`)
    ended

`NEXT_PHASES` says which may follow which. Two cases are rare: a run that is stopped before version
0 ends immediately, and a larger budget brings a run that is ending, or has ended, back to training.

**A phase begins when its record is on disk.** Until then it is `proposed`. Learners hear of it
afterwards, so a restart can't take the run back to a phase before the one they know.

**Version 0** comes from the operator, or else from the first trusted learner. If that
learner dies, or sends nothing for `RunSettings.fragment_s`, the syncer asks the next one. Say that
a sends 5 of 8 fragments, and its machine dies. Two minutes later the syncer asks b. The 5 fragments
stay, and b sends the other 3.

Trusted learners with the very same weights are *helpers*. Each begins with another fragment, and
skips those that are saved. So a site beside the syncer sends nearly all of them, whoever came
first, and sites with like links share the work. They all train meanwhile (`learner/start.py`).
"""

from __future__ import annotations

from atoll.core.events import NEVER
from atoll.core.reasons import ENDED, Reason
from atoll.core.syncer import loops, progress
from atoll.core.syncer.causes import enumerated
from atoll.core.syncer.length import ALL_FINISHED, ALL_TRAINED
from atoll.core.syncer.roster import AWAY, LIVE
from atoll.core.syncer.rounds import Rounds
from atoll.core.syncer.state import FINISHING, INITIAL, TRAINING

RETURN_S = 10.0
"""How long a restarted syncer waits for all learners before it asks one for version 0."""
ABSENT_S = 3600.0
"""Trainers that have stopped early don't wait for a site that has been missing for this long."""

NEXT_PHASES = {
    INITIAL: (TRAINING, ENDED),
    TRAINING: (FINISHING,),
    FINISHING: (ENDED, TRAINING),
    ENDED: (TRAINING,),
}


class Phases:
    """Moves the run from phase to phase."""

    def __init__(self, rounds: Rounds):
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._rounds = rounds

    def advance(self) -> None:
        """After every event: start the next phase, or ask for version 0, if it is time."""
        state, fragments = self.state, self.state.fragments
        had_to_stop = progress.must_stop(state, self.run)
        progress.update(state, self._rounds.settings, self.run)
        if progress.must_stop(state, self.run) != had_to_stop:
            self.out.notify(state.roster.members)
        if state.proposed or state.phase == ENDED:
            return
        if state.has_site_finished and self._have_loops_ended():
            self.stop(ALL_FINISHED)
        if state.phase == FINISHING:
            self._rounds.collect_last_work()
        if state.phase == TRAINING and state.stop_why:
            self._propose(FINISHING, state.stop_why)
        elif state.phase == TRAINING and progress.is_trained(state, self.run):
            self._propose(FINISHING, ALL_TRAINED)
        elif state.phase == FINISHING and all(fragment.final for fragment in fragments):
            self._propose(ENDED, state.why + self._missing_work())
        elif state.phase == INITIAL and state.stop_why:
            self._propose(ENDED, state.stop_why)
        elif state.phase == INITIAL and all(fragment.version >= 0 for fragment in fragments):
            self._propose(TRAINING, "the initial weights are saved")
        elif state.phase == INITIAL:
            if state.initialise_at_s == NEVER:
                self._name_initialiser()
            self._name_helpers()

    def _have_loops_ended(self) -> bool:
        if self.state.length.limit(self.run):
            return self.state.is_deserted(ABSENT_S)
        return loops.have_ended(self.state, self._rounds.settings, self.run)

    def _missing_work(self) -> str:
        """What to add to the reason for the end, if work was lost after the sites had stopped."""
        state, run = self.state, self.run
        length = state.length.in_config_steps(state.length.total(run), run)
        missing = length - state.length.in_config_steps(state.spent, run)
        if state.why != ALL_TRAINED or missing <= 0:
            return ""
        gone = enumerated([*state.missing, *state.roster.names(AWAY)])
        who = f" (lost: {gone})" if gone else ""
        return f", but {missing:,} of its {length:,} {run.unit} didn't reach the model{who}"

    def _propose(self, phase: str, why: str, code: str = "", wait: bool = True) -> None:
        """Write the next phase to disk. With `wait`, the phase begins only once it is written."""
        assert phase in NEXT_PHASES[self.state.phase], f"{self.state.phase} leads to no {phase}"
        self.state.proposed = phase
        fields = {"phase": phase, "why": why, "budget": str(self.state.length.total(self.run))}
        if self.state.phase == INITIAL:
            fields["initialiser"] = self.state.initialiser
        self.out.record("phase", fields, Reason(code or phase, why), wait)

    def entered(self) -> None:
        """Start the phase whose record is now on disk, and notify the learners."""
        state = self.state
        text = f"ending the run: {state.why}" if state.phase == FINISHING else state.why
        self.out.note(state.phase, text)
        self.out.notify(state.roster.members)
        state.initialise_at_s, state.helpers = NEVER, []
        if state.phase == TRAINING and any(member.step for member in state.roster.live()):
            self._rounds.call_due()  # fragments have become due while version 0 was on its way
        if state.phase == FINISHING:
            self._rounds.stop_rounds()

    def stop(self, why: str) -> None:
        """End the run early. If training has begun, the sites first send their remaining work."""
        if self.state.phase in (INITIAL, TRAINING) and not self.state.stop_why:
            self.state.stop_why = why or "somebody stopped it"

    def reopen(self, why: str) -> None:
        """Go back to training, because the run has become longer.

        This takes effect before it is on disk. Otherwise the first learners to come back would hear
        that the run has ended. A crash in between only leaves the run as it was.
        """
        self._propose(TRAINING, why, "reopened", wait=False)
        self.out.note("reopened", why)

    def restarted(self) -> None:
        """The syncer restarted: forget what the previous process had started."""
        state = self.state
        state.proposed = ""
        self.no_initialiser()
        state.initialiser, state.restarted_s = "", state.now_s
        is_longer = self.run.budget > 0 and state.length.total(self.run) > state.budget
        if state.phase in (FINISHING, ENDED) and is_longer:
            new = f"{self.run.budget:,} {self.run.unit}"
            self.reopen(f"the budget was raised to {new}")
        state.finishing_s = state.now_s

    # ------------------------------------------------------------ version 0

    def _name_initialiser(self) -> None:
        """Ask the next trusted learner for version 0, round robin by name."""
        state = self.state
        names = self._candidates()
        if not names:
            return
        later = [name for name in names if name > state.initialiser]
        state.initialiser = later[0] if later else names[0]
        state.initialiser_life = state.roster.members[state.initialiser].incarnation
        state.initialise_at_s = state.now_s + self.run.fragment_s
        self.out.note("initialiser", f"asking {state.initialiser} for the initial weights")
        self.out.notify([state.initialiser])

    def _candidates(self) -> list[str]:
        """The learners that are best to ask, sorted by name."""
        state = self.state
        trusted = [member for member in state.roster.everybody() if member.name not in state.guests]
        here = [member for member in trusted if member.state != AWAY]
        if state.now_s < state.restarted_s + RETURN_S and len(here) < len(trusted):
            return []  # the first to come back may have other weights than the saved fragments
        # With other weights than theirs, all who have begun to train would lose their work.
        alike = [member for member in here if member.step or member.incarnation in state.helpers]
        alike = [member for member in alike if member.name != state.initialiser]  # it has failed
        live = [member for member in here if member.state == LIVE]
        best = alike or live or here
        return sorted(member.name for member in best)

    def _name_helpers(self) -> None:
        """Announce the digest of the initialiser's weights, and ask the learners that have them."""
        state = self.state
        initialiser = state.roster.current(state.initialiser, state.initialiser_life)
        if initialiser is None or not initialiser.said.initial_digest:
            return
        if state.initial_digest != initialiser.said.initial_digest:
            state.initial_digest = initialiser.said.initial_digest
            self.out.notify(state.roster.members)
        others = [member for member in state.roster.everybody() if member is not initialiser]
        alike = [
            member
            for member in others
            if member.said.initial_digest == state.initial_digest
            and member.name not in state.guests
        ]
        # More helpers than fragments would only send the same ones.
        helpers = [member.incarnation for member in alike[: len(state.fragments)]]
        if helpers != state.helpers:
            state.helpers = helpers
            self.out.notify(member.name for member in others)

    def no_initialiser(self) -> None:
        """Stop asking a learner for version 0."""
        self.out.notify([self.state.initialiser])
        self.state.initialise_at_s = NEVER
        self.state.initialiser_life = 0

    def tick(self) -> None:
        """Give up on the learner that was asked for version 0, if its deadline has passed."""
        state = self.state
        if state.initialise_at_s <= state.now_s:
            name = state.initialiser
            self.out.note("initialiser_late", f"{name} didn't send the initial weights in time")
            self.no_initialiser()
