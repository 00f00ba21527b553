"""Stops sites that must not keep training, and tells them why.

    cause                                   who is stopped               their uploaded work
    sites train on the same batches         one site, or all trusted     is dropped
    a site has stalled (`stalls.py`)        that site                    is dropped
    all sites have stalled                  all trusted sites            is still merged
    the run is suspended                    all sites                    is still merged

A stopped process is removed from the run (`departures.py`), and may not join again. A new process
at the same site may. The *workload* (`core/workload/`) is what compares the sites' batches.
"""

from __future__ import annotations

from dataclasses import replace

from atoll.core import events as ev
from atoll.core import problems
from atoll.core.method import stalls
from atoll.core.method.departures import Departures
from atoll.core.method.news import send_refusal
from atoll.core.method.phases import Phases
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import LOST
from atoll.core.reasons import STALLED, SUSPENDED, Reason
from atoll.core.states import INITIAL, LEFT, TRAINING, Stop

WAS_STOPPED = "it was stopped, and has said why"
"""What the status says about a missing site that the syncer itself has stopped."""


class SiteStopper:
    """Checks whether a site has to be stopped, and stops it."""

    def __init__(self, rounds: Rounds, phases: Phases, departures: Departures):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._phases = phases
        self._departures = departures

    def check_batches(self, member: Member) -> None:
        """Stop one site, or all of them, if sites turn out to train on the same batches."""
        rejection = self._workload.check_batches(member)
        if rejection is None:
            return
        if rejection.stops_all:
            self.stop_all_sites(rejection.reason)
        else:
            self._stop(self.state.roster.members[rejection.site], rejection.reason)

    def check_stall(self, member: Member) -> None:
        """Stop a trusted site that has stalled. If all have stalled, suspend the run."""
        state, settings, run, workload = self.state, self.settings, self.run, self._workload
        is_running = state.phase in (INITIAL, TRAINING) and state.roster.present(member.name)
        reason = stalls.why_stalled(state, settings, run, workload, member) if is_running else None
        if reason is None:
            return
        if stalls.have_all_stalled(state, settings, run, workload):
            why = f"{stalls.ALL_STALLED}: {reason}"
            self._phases.stop(Stop("stalled", why))
            self._tell_to_exit(Reason(SUSPENDED, why), state.trusted())
            return
        self._stop(member, reason)
        if reason.code == STALLED:  # unlike a site that hangs, it won't be restarted
            self._departures.gave_up(ev.GaveUp(member.name))

    def stop_for_suspension(self) -> None:
        """Tell all members to exit, because the run is suspended."""
        self._tell_to_exit(self.suspension_reason(), self.state.roster.everybody())

    def suspension_reason(self) -> Reason:
        """Why a site has to exit while the run is suspended."""
        return Reason.of(SUSPENDED, problems.SiteSuspended(self.state.why))

    def _tell_to_exit(self, reason: Reason, members: list[Member]) -> None:
        """Stop these members. The work that they have already sent is still merged."""
        for member in members:
            self._stop(member, reason, LEFT)
            self._departures.start_timeout(member, self.state.now_s)
        self._departures.release_settled()

    def stop_all_sites(self, reason: Reason) -> None:
        """Stop all trusted sites. The reason is kept for the status and for latecomers."""
        self.state.stopped_why = reason.sentence
        self.state.stopped_problem = reason.encoded_problem
        for member in self.state.trusted():
            self._stop(member, reason)

    def _stop(self, member: Member, reason: Reason, code: str = LOST) -> None:
        """Remove a member, tell its process why, and don't let that process join again.

        With the code `LOST` its uploaded work is dropped, and with `LEFT` it may still be merged.
        """
        self.state.bar_from_rejoining(member, reason)
        send_refusal(self.state, self.out, member.name, member.process, member.incarnation, reason)
        member.report = replace(member.report, is_done=False)  # its loop hasn't reached its end
        self._departures.depart(
            member, code, reason.sentence, self.state.now_s, missing_why=WAS_STOPPED
        )
