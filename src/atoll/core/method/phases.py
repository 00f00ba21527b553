"""Moves a run through its phases, from the initial weights (*version 0*) to its end.

    initialising   nothing is merged until version 0 of every fragment of the model is on disk
    training       until the data is trained, or something else ends it (`workload/verdict.py`)
    finishing      the sites stop, and send their remaining work (`ending.py`)
    ended          the run is complete or incomplete
    suspended      the sites are told to exit. The run continues when the user starts them again

`NEXT_PHASES` lists the allowed transitions. A run that is stopped before version 0 skips
"finishing", because it has no work to collect. A finishing run goes back to training if work was
lost at its very end. An ended run does so if its length is raised.

**A phase begins when its record is on disk.** Until then it is only proposed. Learners hear of it
afterwards, so a restart can't take the run back to an earlier phase than the one they know. The
exception is `reopen`.

**A run begins to end when `state.stop` is set**, by `stop` or because the workload says so. Its
`cause` is "stopped" if the user has asked for it, and "trained" if there is nothing left to train.
The other causes are problems with the sites. `advance` collects the last work, and `_end` then
decides between ended, suspended and training again.

**`reopen` goes back to training.** It is called by `_end`, by `resume` when the user starts the
sites again, and when the run's length (its *budget*) is raised.

The *workload* (`core/workload/`) knows how long the run has to train, and judges its outcome.
"""

from __future__ import annotations

from atoll.core.method.initialisers import Initialisers
from atoll.core.method.last_rounds import LastRounds
from atoll.core.method.rounds import Rounds
from atoll.core.reasons import ENDED, SUSPENDED, Reason
from atoll.core.states import FINISHING, INITIAL, TRAINING, Stop

NEXT_PHASES = {
    INITIAL: (TRAINING, SUSPENDED, ENDED),
    TRAINING: (FINISHING,),
    FINISHING: (ENDED, SUSPENDED, TRAINING),
    SUSPENDED: (INITIAL, TRAINING, ENDED),
    ENDED: (INITIAL, TRAINING),
}


class Phases:
    """Decides when the run enters its next phase."""

    def __init__(self, rounds: Rounds):
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds
        self._last_rounds = LastRounds(rounds)
        self.initialisers = Initialisers(rounds)
        """Chooses the *initialiser*: the learner that sends its weights as version 0."""

    def advance(self) -> None:
        """Start the next phase, or ask for version 0, if it is time. Called after every event."""
        state = self.state
        self._workload.update_progress(self.out)
        self._reopen_if_resumed()
        if state.proposed_phase or state.phase == ENDED:
            return
        if state.phase in (INITIAL, TRAINING) and state.stop is None:
            state.stop = self._why_stop()
        if state.phase == INITIAL:
            self._advance_initialising()
        elif state.phase == TRAINING and state.stop is not None:
            self._propose(FINISHING, state.stop.why, cause=state.stop.cause)
        elif state.phase == FINISHING:
            self._last_rounds.collect_last_work()
            has_last_versions = all(fragment.final for fragment in state.fragments)
            if has_last_versions:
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
            self.initialisers.ask()

    @property
    def _has_version_0(self) -> bool:
        return all(fragment.version >= 0 for fragment in self.state.fragments)

    def _end(self) -> None:
        """After the last merge: end or suspend the run, or train again if work was lost."""
        state = self.state
        assert state.stop is not None, "a run only ends for a reason"
        # Only train again if the previous such attempt got something merged, or it would never end.
        has_progressed = state.merged_length > state.merged_length_at_retry
        ending = self._workload.judge(state.stop, may_retry=has_progressed)
        if ending is None:  # the workload wants to retry
            state.merged_length_at_retry = state.merged_length
            self.reopen("work was lost at the end of the run, so the sites make up for it")
            return
        phase = SUSPENDED if ending.outcome == "suspended" else ENDED
        self._propose(phase, ending.why, cause=state.stop.cause, outcome=ending.outcome)

    def _propose(self, phase: str, why: str, wait: bool = True, **facts: str) -> None:
        """Write the next phase to disk. With `wait`, the phase begins only once it is written."""
        assert phase in NEXT_PHASES[self.state.phase], f"{self.state.phase} leads to no {phase}"
        self.state.proposed_phase = phase
        fields = {"phase": phase, "why": why, "budget": str(self._workload.length())}
        if self.state.phase == INITIAL:
            fields["initialiser"] = self.state.initialiser
        code = phase if wait else "reopened"  # only `reopen` doesn't wait
        self.out.record("phase", fields | facts, Reason(code, why), wait)

    def on_phase_saved(self) -> None:
        """Start the phase whose record is now on disk and applied, and notify the learners."""
        state = self.state
        text = f"ending the run: {state.why}" if state.phase == FINISHING else state.why
        self.out.note(state.phase, text)
        self.out.notify(state.roster.members)
        self.initialisers.stop_asking()
        if state.phase == TRAINING and any(member.step for member in state.roster.live()):
            self._rounds.call_due()  # fragments have become due while version 0 was on its way
        if state.phase == FINISHING:
            self._last_rounds.stop_rounds()

    def stop(self, stop: Stop) -> None:
        """End the run early. If training has started, the sites first send their remaining work.

        A stop by the user (cause "stopped") replaces any earlier reason, because a run that ends
        for another reason might be continued afterwards.
        """
        if self.state.phase != ENDED and (self.state.stop is None or stop.cause == "stopped"):
            self.state.stop = stop
            self.state.is_resumed = False  # cancel a `resume` that hasn't taken effect yet

    def resume(self, may_have_ended: bool = False) -> None:
        """Continue a suspended run, because the user has started its sites again.

        With `may_have_ended`, also continue a run that has ended as incomplete.
        """
        state = self.state
        if state.phase == ENDED:
            if may_have_ended and state.outcome == "incomplete":
                self.reopen("its sites were restarted")
        elif state.stop is not None and state.stop.cause != "stopped":
            # The run is suspended or about to be, and not because the user has stopped it. But a
            # run that is finishing because its data is trained should just finish.
            is_completing = state.stop.cause == "trained" and state.phase != SUSPENDED
            # If another phase is being written, this flag lets `advance` reopen the run later.
            state.is_resumed = not is_completing
            self._reopen_if_resumed()

    def _reopen_if_resumed(self) -> None:
        """Go back to training after `resume`, once no other phase is being written to disk."""
        state = self.state
        if state.is_resumed and not state.proposed_phase and state.phase in (FINISHING, SUSPENDED):
            state.merged_length_at_retry = -1  # allow another retry (see `_end`)
            self.reopen("its sites were restarted")

    def reopen(self, why: str) -> None:
        """Go back to training.

        This takes effect before it is on disk. Otherwise the first learners to come back would hear
        that the run has ended. A crash in between only leaves the run as it was.
        """
        self._propose(TRAINING if self._has_version_0 else INITIAL, why, wait=False)
        self.out.note("reopened", f"the run continues: {why}")
        self.out.notify(self.state.roster.members)

    def restarted(self) -> None:
        """After a syncer restart, reset the timers, and reopen a run whose budget was raised."""
        state = self.state
        state.proposed_phase = ""
        self.initialisers.release()
        state.initialiser = ""
        state.restarted_s = state.now_s
        if state.phase in (FINISHING, ENDED) and state.stop is None:
            self._reconstruct_ending()
        has_length_setting = self.run.budget > 0
        is_longer = has_length_setting and self._workload.length() > state.length_at_phase_start
        if state.phase in (FINISHING, ENDED) and is_longer:
            new_budget = f"{self.run.budget:,} {self.run.unit}"
            self.reopen(f"the budget was raised to {new_budget}")
        state.finishing_s = state.now_s  # if the run is ending, the wait for sites begins anew

    def _reconstruct_ending(self) -> None:
        """Fill in why and how the run has ended. The logs of Atoll 0.6 record neither."""
        state = self.state
        state.stop = Stop("stopped", state.why)
        if state.phase == ENDED:
            ending = self._workload.judge(state.stop, may_retry=False)
            if ending is not None:
                state.outcome = ending.outcome
