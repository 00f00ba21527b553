"""The phases of a run, from version 0 to its end.

    initialising   nothing is merged until version 0 of every fragment is on disk
    training       until the data is trained, or something else ends it (`workload/verdict.py`)
    finishing      the sites stop, and send their remaining work (`ending.py`)
    ended          the run is complete or incomplete
    suspended      the sites are sent home. The run goes on when the user starts them again

`NEXT_PHASES` says which may follow which. A run that is stopped before version 0 has no work to
finish. A run that is ending goes back to training if work was lost at its very end, and one that
has ended does so if it has become longer.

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
from atoll.core.method.rounds import Rounds
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.core.states import AWAY, FINISHING, INITIAL, LIVE, TRAINING, Stop

RETURN_S = 10.0
"""How long a restarted syncer waits for all learners before it asks one for version 0."""

NEXT_PHASES = {
    INITIAL: (TRAINING, SUSPENDED, ENDED),
    TRAINING: (FINISHING,),
    FINISHING: (ENDED, SUSPENDED, TRAINING),
    SUSPENDED: (INITIAL, TRAINING, ENDED),
    ENDED: (INITIAL, TRAINING),
}


class Phases:
    """Moves the run from phase to phase."""

    def __init__(self, rounds: Rounds):
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds

    def advance(self) -> None:
        """After every event: start the next phase, or ask for version 0, if it is time."""
        state, fragments = self.state, self.state.fragments
        self._workload.update_progress(self.out)
        self._go_on_if_resumed()
        if state.proposed or state.phase == ENDED:
            return
        if state.phase in (INITIAL, TRAINING) and state.stop is None:
            stop = self._workload.why_stop()
            # A short run may be trained before its version 0 is saved.
            is_early = state.phase == INITIAL and stop is not None and stop.cause == "trained"
            state.stop = None if is_early else stop
        if state.phase == FINISHING:
            self._rounds.collect_last_work()
        stop = state.stop
        if state.phase == TRAINING and stop is not None:
            self._propose(FINISHING, stop.why, cause=stop.cause)
        elif (
            (state.phase == FINISHING and all(fragment.final for fragment in fragments))
            or (state.phase == SUSPENDED and stop is not None and stop.cause == "stopped")
            or (state.phase == INITIAL and stop is not None)
        ):
            self._end()
        elif state.phase == INITIAL and self._has_version_0:
            self._propose(TRAINING, "the initial weights are saved")
        elif state.phase == INITIAL:
            if state.initialise_at_s == NEVER:
                self._name_initialiser()
            self._name_helpers()

    @property
    def _has_version_0(self) -> bool:
        return all(fragment.version >= 0 for fragment in self.state.fragments)

    def _end(self) -> None:
        """Nothing is left to merge, so the count decides."""
        state = self.state
        assert state.stop is not None, "a run only ends for a reason"
        found = self._workload.judge(state.stop, may_retry=state.spent > state.retried_at)
        if found is None:
            state.retried_at = state.spent
            self.reopen("work was lost at the end of the run, so the sites make up for it")
            return
        phase = SUSPENDED if found.outcome == "suspended" else ENDED
        self._propose(phase, found.why, cause=state.stop.cause, outcome=found.outcome)

    def _propose(self, phase: str, why: str, wait: bool = True, **facts: str) -> None:
        """Write the next phase to disk. With `wait`, the phase begins only once it is written."""
        assert phase in NEXT_PHASES[self.state.phase], f"{self.state.phase} leads to no {phase}"
        self.state.proposed = phase
        fields = {"phase": phase, "why": why, "budget": str(self._workload.length())}
        if self.state.phase == INITIAL:
            fields["initialiser"] = self.state.initialiser
        self.out.record("phase", fields | facts, Reason(phase if wait else "reopened", why), wait)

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

    def stop(self, stop: Stop) -> None:
        """End the run early. If training has begun, the sites first send their remaining work.
        The user's wish replaces any other reason, or the run might go on afterwards.
        """
        if self.state.phase != ENDED and (self.state.stop is None or stop.cause == "stopped"):
            self.state.stop, self.state.is_resumed = stop, False

    def resume(self, may_have_ended: bool = False) -> None:
        """The user has started sites. Continue a run that is suspended, or perhaps incomplete."""
        state = self.state
        if state.phase == ENDED:
            if may_have_ended and state.outcome == "incomplete":
                self.reopen("its sites were started again")
        elif state.stop is not None and state.stop.cause != "stopped":
            state.is_resumed = state.stop.cause != "trained" or state.phase == SUSPENDED
            self._go_on_if_resumed()

    def _go_on_if_resumed(self) -> None:
        """A phase that is being written to disk has to begin first."""
        state = self.state
        if state.is_resumed and not state.proposed and state.phase in (FINISHING, SUSPENDED):
            state.retried_at = -1
            self.reopen("its sites were started again")

    def reopen(self, why: str) -> None:
        """Go back to training.

        This takes effect before it is on disk. Otherwise the first learners to come back would hear
        that the run has ended. A crash in between only leaves the run as it was.
        """
        self._propose(TRAINING if self._has_version_0 else INITIAL, why, wait=False)
        self.out.note("reopened", f"the run goes on: {why}")
        self.out.notify(self.state.roster.members)

    def restarted(self) -> None:
        """The syncer restarted: forget what the previous process had started."""
        state = self.state
        state.proposed = ""
        self.no_initialiser()
        state.initialiser, state.restarted_s = "", state.now_s
        if state.phase in (FINISHING, ENDED) and state.stop is None:  # Atoll 0.6 only logged why
            state.stop = Stop("stopped", state.why)
            if state.phase == ENDED and (found := self._workload.judge(state.stop, False)):
                state.outcome = found.outcome
        is_longer = self.run.budget > 0 and self._workload.length() > state.budget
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
