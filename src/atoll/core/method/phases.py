"""Moves a run through its phases, and obtains the initial weights (*version 0*) from a learner.

    initialising   nothing is merged until version 0 of every fragment of the model is on disk
    training       until the data is trained, or something else ends it (`workload/verdict.py`)
    finishing      the sites stop, and send their remaining work (`ending.py`)
    ended          the run is complete or incomplete
    suspended      the sites are told to exit. The run continues when the user starts them again

`NEXT_PHASES` lists the allowed transitions. A run that is stopped before version 0 skips
"finishing", because it has no work to collect. A finishing run goes back to training if work was
lost at its very end. An ended run does so if its length is raised.

**A phase begins when its record is on disk.** Until then it is only `proposed`. Learners hear of it
afterwards, so a restart can't take the run back to an earlier phase than the one they know. The
exception is `reopen`.

**Version 0** comes from the operator, or else from a trusted learner, the *initialiser*. If that
learner dies, or sends nothing for `RunSettings.fragment_s`, the syncer asks the next one. Say that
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
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.core.states import AWAY, FINISHING, INITIAL, LIVE, TRAINING, Stop

RETURN_S = 10.0
"""How long a restarted syncer waits for learners to reconnect before it picks an initialiser."""

NEXT_PHASES = {
    INITIAL: (TRAINING, SUSPENDED, ENDED),
    TRAINING: (FINISHING,),
    FINISHING: (ENDED, SUSPENDED, TRAINING),
    SUSPENDED: (INITIAL, TRAINING, ENDED),
    ENDED: (INITIAL, TRAINING),
}


class Phases:
    """Decides when the run enters its next phase, and which learners send version 0."""

    def __init__(self, rounds: Rounds):
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds

    def advance(self) -> None:
        """Start the next phase, or ask for version 0, if it is time. Called after every event."""
        state = self.state
        self._workload.update_progress(self.out)
        self._reopen_if_resumed()
        if state.proposed or state.phase == ENDED:
            return
        if state.phase in (INITIAL, TRAINING) and state.stop is None:
            state.stop = self._why_stop()
        if state.phase == INITIAL:
            self._advance_initialising()
        elif state.phase == TRAINING and state.stop is not None:
            self._propose(FINISHING, state.stop.why, cause=state.stop.cause)
        elif state.phase == FINISHING:
            self._rounds.collect_last_work()
            if all(fragment.final for fragment in state.fragments):
                self._end()
        elif state.phase == SUSPENDED and state.stop is not None and state.stop.cause == "stopped":
            self._end()  # the user has stopped a suspended run for good

    def _why_stop(self) -> Stop | None:
        """Why the run should start ending now; None if it should continue."""
        stop = self._workload.why_stop()
        # A short run may finish training before version 0 is saved. Its work can only be merged
        # after that, so it must not end yet.
        is_too_early = self.state.phase == INITIAL and stop is not None and stop.cause == "trained"
        return None if is_too_early else stop

    def _advance_initialising(self) -> None:
        """Start training once version 0 is saved. Until then, make sure that somebody sends it."""
        if self.state.stop is not None:
            self._end()
        elif self._has_version_0:
            self._propose(TRAINING, "the initial weights are saved")
        else:
            if self.state.initialise_at_s == NEVER:  # there is no deadline, so nobody is asked
                self._choose_initialiser()
            self._choose_helpers()

    @property
    def _has_version_0(self) -> bool:
        return all(fragment.version >= 0 for fragment in self.state.fragments)

    def _end(self) -> None:
        """After the last merge: end or suspend the run, or train again if work was lost."""
        state = self.state
        assert state.stop is not None, "a run only ends for a reason"
        # Only train again if the previous such attempt got something merged, or it would never end.
        has_progressed = state.spent > state.retried_at
        ending = self._workload.judge(state.stop, may_retry=has_progressed)
        if ending is None:
            state.retried_at = state.spent
            self.reopen("work was lost at the end of the run, so the sites make up for it")
            return
        phase = SUSPENDED if ending.outcome == "suspended" else ENDED
        self._propose(phase, ending.why, cause=state.stop.cause, outcome=ending.outcome)

    def _propose(self, phase: str, why: str, wait: bool = True, **facts: str) -> None:
        """Write the next phase to disk. With `wait`, the phase begins only once it is written."""
        assert phase in NEXT_PHASES[self.state.phase], f"{self.state.phase} leads to no {phase}"
        self.state.proposed = phase
        fields = {"phase": phase, "why": why, "budget": str(self._workload.length())}
        if self.state.phase == INITIAL:
            fields["initialiser"] = self.state.initialiser
        code = phase if wait else "reopened"  # only `reopen` doesn't wait
        self.out.record("phase", fields | facts, Reason(code, why), wait)

    def entered(self) -> None:
        """Start the phase whose record is now on disk, and notify the learners."""
        state = self.state
        text = f"ending the run: {state.why}" if state.phase == FINISHING else state.why
        self.out.note(state.phase, text)
        self.out.notify(state.roster.members)
        state.initialise_at_s = NEVER  # nobody is asked for version 0 any more
        state.helpers = []
        if state.phase == TRAINING and any(member.step for member in state.roster.live()):
            self._rounds.call_due()  # fragments have become due while version 0 was on its way
        if state.phase == FINISHING:
            self._rounds.stop_rounds()

    def stop(self, stop: Stop) -> None:
        """End the run early. If training has begun, the sites first send their remaining work.

        A stop by the user (cause "stopped") replaces any earlier reason, because a run that ends
        for another reason might be continued afterwards.
        """
        if self.state.phase != ENDED and (self.state.stop is None or stop.cause == "stopped"):
            self.state.stop, self.state.is_resumed = stop, False

    def resume(self, may_have_ended: bool = False) -> None:
        """Continue a suspended run, because the user has started its sites again.

        With `may_have_ended`, also continue a run that has ended as incomplete.
        """
        state = self.state
        if state.phase == ENDED:
            if may_have_ended and state.outcome == "incomplete":
                self.reopen("its sites were started again")
        elif state.stop is not None and state.stop.cause != "stopped":
            # The run is suspended or about to be, and not because the user has stopped it. But a
            # run that is finishing because its data is trained should just finish.
            is_completing = state.stop.cause == "trained" and state.phase != SUSPENDED
            state.is_resumed = not is_completing
            self._reopen_if_resumed()

    def _reopen_if_resumed(self) -> None:
        """Go back to training after `resume`, once no other phase is being written to disk."""
        state = self.state
        if state.is_resumed and not state.proposed and state.phase in (FINISHING, SUSPENDED):
            state.retried_at = -1  # allow a new attempt to make up for lost work (see `_end`)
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
        """Reset the phase's timers after a syncer restart, and reopen a run whose budget was
        raised.
        """
        state = self.state
        state.proposed = ""
        self.release_initialiser()
        state.initialiser = ""
        state.restarted_s = state.now_s
        if state.phase in (FINISHING, ENDED) and state.stop is None:
            # The logs of Atoll 0.6 have neither the cause nor the outcome, so reconstruct them.
            state.stop = Stop("stopped", state.why)
            if state.phase == ENDED:
                ending = self._workload.judge(state.stop, may_retry=False)
                if ending is not None:
                    state.outcome = ending.outcome
        is_longer = self.run.budget > 0 and self._workload.length() > state.budget
        if state.phase in (FINISHING, ENDED) and is_longer:
            new = f"{self.run.budget:,} {self.run.unit}"
            self.reopen(f"the budget was raised to {new}")
        state.finishing_s = state.now_s

    # ------------------------------------------------------------ version 0

    def _choose_initialiser(self) -> None:
        """Ask the next trusted learner for version 0, round robin by name."""
        state = self.state
        names = self._initialiser_candidates()
        if not names:
            return
        later = [name for name in names if name > state.initialiser]
        state.initialiser = later[0] if later else names[0]
        state.initialiser_life = state.roster.members[state.initialiser].incarnation
        state.initialise_at_s = state.now_s + self.run.fragment_s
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

    def release_initialiser(self) -> None:
        """Stop asking the current initialiser for version 0. `advance` then chooses another."""
        self.out.notify([self.state.initialiser])
        self.state.initialise_at_s = NEVER
        self.state.initialiser_life = 0

    def tick(self) -> None:
        """Give up on the learner that was asked for version 0, if its deadline has passed."""
        state = self.state
        if state.initialise_at_s <= state.now_s:
            name = state.initialiser
            self.out.note("initialiser_late", f"{name} didn't send the initial weights in time")
            self.release_initialiser()
