"""Adds admitted learners to the run, and handles those that lose their connection or come back.

A *life* lasts from when a learner's process joins until it leaves or is removed, and its number is
the *incarnation*. A *member* is a learner with a life. `join_requests.py` decides who may join, and
writes the new life to the run's log, so that it survives a restart of the syncer. `begin_life` runs
once that record is on disk. `departures.py` ends lives.

**A learner that loses its connection** remains a member for a while. With `max_away_s = 120`:

    b's link goes down           b is away: nobody waits for it, but it keeps its work and its data
    b is back after a minute     it continues as if nothing had happened
    b is away for two minutes    its life is over: its work is dropped, and others get its data
    b is back after an hour      it learns that its life is over, and asks for a new one

A *guest* is a learner that the run doesn't trust. The *workload* (`core/workload/`) knows the run's
length, and hands out the training data. The *roster* is the table of members. `Rounds` collects
their work, so `presence_changed` has to tell it whenever somebody comes or goes.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.events import NEVER
from atoll.core.method.departures import Departures
from atoll.core.method.news import send_refusal
from atoll.core.method.phases import Phases
from atoll.core.method.roster import Member
from atoll.core.method.rounds import Rounds
from atoll.core.method.state import Record
from atoll.core.method.stopping import SiteStopper
from atoll.core.reasons import ENDED, REPLACED, SUSPENDED, Reason
from atoll.core.states import AWAY, LEFT


class Members:
    """Begins the learners' lives, and switches members between live and away."""

    def __init__(
        self, rounds: Rounds, phases: Phases, departures: Departures, stopper: SiteStopper
    ):
        self.settings = rounds.settings
        self.run = rounds.run
        self.state = rounds.state
        self.out = rounds.out
        self._workload = rounds.workload
        self._rounds = rounds
        self._phases = phases
        self._departures = departures
        self._stopper = stopper

    # ------------------------------------------------------------ joining

    def on_sites_listed(self, event: ev.SitesListed) -> None:
        """Record which sites `atoll up` is starting, and resume the run if it is suspended."""
        # The command names no single site, so there is no member whose life it has ended.
        self._workload.on_command(event, was_member=False, out=self.out)
        self._phases.resume(may_have_ended=event.continues)

    def on_invited(self, event: ev.Invited) -> None:
        """Record whether a learner is a guest (untrusted). That can change with a new invite."""
        self.state.update_guests(event)
        member = self.state.roster.present(event.learner)
        if member is not None:
            self._rounds.presence_changed(member)

    def begin_life(self, record: Record) -> None:
        """Make a learner a member, now that the record of its new life is on disk."""
        state, fields = self.state, record.fields
        name, process = fields["learner"], fields["process"]
        incarnation = int(fields["incarnation"])
        old = state.roster.members.get(name)
        if old is not None and old.incarnation < incarnation:
            self._replace(old, process)
        length_before = self._workload.length()
        self.out.apply(record.kind, fields)  # this adds the member to the roster
        member = state.roster.current(name, incarnation)
        if member is None:  # a newer life has already begun under this name
            reason = Reason(REPLACED, f"a newer process has joined as {name}")
            send_refusal(self.state, self.out, name, process, incarnation=0, reason=reason)
            return
        self.out.note("joined", f"{name} joined")
        self.confirm_join(member)
        # The user may start a site of a finished run again, with more epochs in its config.
        if state.phase == ENDED and self._workload.length() > length_before:
            self._phases.reopen(f"{name}'s config has become longer")
        warnings_by_site = self._workload.on_join(member, self.out)
        for site, warning in warnings_by_site.items():
            state.roster.members[site].warning = warning
        if state.phase == SUSPENDED:  # the run was suspended while the record was being written
            self._stopper.stop_for_suspension()

    def _replace(self, old: Member, process: str) -> None:
        """End the old member's life, because `process` has joined under its name."""
        if old.state == LEFT and old.name not in self.state.guests:
            # Merge the old life's remaining work now, or it would be dropped. Not for a guest,
            # which could close every round early by leaving and rejoining.
            self._rounds.merge_work_of([old.name])
            # Its data counts as trained, although those merges aren't on disk yet.
            self._workload.finish_data(old, count_unsaved=True, out=self.out)
        self.state.name_claimants.pop(old.name, None)  # no process is waiting for the name now
        reason = self._departures.clean_up_life(
            old, REPLACED, f"process {process} joined under its name"
        )
        send_refusal(self.state, self.out, old.name, old.process, old.incarnation, reason)
        self.out.add(fx.Close(old.name, old.process, reason))

    def confirm_join(self, member: Member) -> None:
        """Tell a process that it has joined. If it has asked before, it may be back from away."""
        member.heard_s = self.state.now_s
        self.out.notify([member.name])
        if self.came_back(member):
            self._rounds.presence_changed(member)
            self._rounds.close_and_call()

    # ------------------------------------------------------------ live and away

    def came_back(self, member: Member) -> bool:
        """If this learner is away, mark it as live again and return True.

        The caller then has to call `Rounds.presence_changed`, after storing the learner's report.
        """
        if member.state != AWAY:
            return False
        if member.was_away:  # only log a return if it has really been away in this life
            self.out.note("back", f"{member.name} is back")
        if not self.state.roster.is_anybody_here:
            self._workload.on_reconnect()
            self._extend_timeouts_by_outage()
        self.state.roster.connect(member, self.state.now_s, self.settings)
        return True

    def _extend_timeouts_by_outage(self) -> None:
        """Don't count the time in which all members were away: it may be the syncer's fault."""
        members = self.state.roster.members.values()
        outage_s = self.state.now_s - max(member.gone_since_s for member in members)
        for member in members:
            if member.state == AWAY:
                self._departures.start_timeout(member, since_s=member.gone_since_s + outage_s)

    def went_away(self, member: Member, why: str) -> None:
        """Handle a learner that the roster has just marked as away, because it is disconnected or
        silent. It remains a member for `max_away_s`.
        """
        member.was_away = True
        self._departures.start_timeout(member, self.state.now_s)
        text = f"away ({why}); holding its place for {self.run.max_away_s:g} s"
        self.out.note("away", f"{member.name} is {text}")
        self._rounds.presence_changed(member)

    def disconnected(self, event: ev.Disconnected) -> None:
        """Mark a learner as away because its connection closed, unless it has already left."""
        member = self.state.roster.present(event.learner)
        if member is None or member.process != event.process:
            return
        is_already_away = member.state == AWAY
        self.state.roster.disconnect(member)
        if not is_already_away:
            self.went_away(member, event.why)
            self._rounds.close_and_call()

    def restarted(self) -> None:
        """After a syncer restart, mark all members as away, each with the full `max_away_s`."""
        self.state.life_ends.clear()  # cancel all timeouts; they are started again below
        self.state.joining_processes.clear()  # those processes will ask again
        for member in self.state.roster.members.values():
            # A life's age limits how many steps it may claim. We don't know how long the syncer was
            # down, so make it infinitely old.
            member.life_began_s = -NEVER  # minus infinity
            if member.state != LEFT:
                self.state.roster.disconnect(member)
            member.was_away = True
            self._departures.start_timeout(member, self.state.now_s)
        self._workload.on_restart()
