"""The injector: a thread that starts and ends each fault on schedule.

A fault is delayed until its target is running. It is also delayed, by up to `PATIENCE_S`, until the
target has recovered from its last fault. The main thread watches the syncer's status to see which
targets have recovered. `stop` ends all faults.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from atoll.common.observe.status import Status
from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.faults import Targets
from atoll.demo.chaos.kinds import SYNCER
from atoll.demo.report import KILL, Fault
from atoll.threads import new_thread

PATIENCE_S = 90.0
"""The longest that a fault waits for its target to recover from the previous one."""
TICK_S = 0.05
STOP_S = 60.0


def versions_in(status: Status) -> list[int]:
    """The version of each fragment, from the syncer's status. Empty if none are listed."""
    return [fragment["version"] for fragment in status.get("fragments", [])]


@dataclass(slots=True)
class InjectedFault:
    """An injected fault, and whether its target has recovered."""

    fault: Fault
    """The fault as the report lists it."""
    for_s: float
    """How long the fault lasts."""
    incarnation: int = 0
    """The learner's incarnation when it was hit. The number increases whenever it joins again."""
    recovered_s: float = -1.0
    """When the syncer's status showed that the target had recovered; -1 before that."""
    merges_before: int | None = None
    """The run's merge count when recovery could begin. See `Injector._shows_recovery`."""

    @property
    def is_lifted(self) -> bool:
        """Whether the fault has ended."""
        return self.fault.over_s >= 0

    @property
    def has_recovered(self) -> bool:
        """Whether the target has recovered, so that it may be hit again."""
        return self.recovered_s >= 0


@dataclass(slots=True)
class Injector:
    """Injects `faults` on schedule, in a background thread.

    Call `begin` once all learners are training, `note_recoveries` with each new status, and finally
    `stop`.
    """

    faults: list[TimedFault]
    targets: Targets
    say: Callable[[str, str], None]
    """Shows a message to the user. It takes the target's name and the text."""
    clock: Callable[[], float]
    injected: list[InjectedFault] = field(default_factory=list)
    """All faults injected so far."""
    left_out: list[TimedFault] = field(default_factory=list)
    """Faults that were still waiting when the run was stopped."""
    error: BaseException | None = None
    """The exception that ended the thread, if any."""
    _incarnations: dict[str, int] = field(default_factory=dict)
    """Each learner's newest incarnation seen in any status."""
    _stop: threading.Event = field(default_factory=threading.Event)
    _thread: threading.Thread | None = None

    def begin(self) -> None:
        """Start the thread. Fault times are measured from now."""
        self._thread = new_thread("faults", self._run, on_crash=self._crashed)
        self._thread.start()

    @property
    def is_over(self) -> bool:
        """Whether all faults have been injected and have ended."""
        return self._thread is not None and not self._thread.is_alive()

    def recovery_times_s(self) -> list[float] | None:
        """When each fault's target recovered. None while a fault or a recovery is still to come."""
        if self.is_over and all(each.has_recovered for each in self.injected):
            return [each.recovered_s for each in self.injected]
        return None

    def note_recoveries(self, status: Status) -> None:
        """Note which targets have recovered. `status` is empty if the syncer didn't answer."""
        now_s, learners = self.clock(), status.get("learners", {})
        for name, member in learners.items():
            self._incarnations[name] = max(
                int(member["incarnation"]), self._incarnations.get(name, 0)
            )
        for injected in list(self.injected):  # a copy, because the injector's thread adds to it
            is_recovering = injected.is_lifted and not injected.has_recovered
            if is_recovering and self._shows_recovery(status, injected):
                injected.recovered_s = now_s
                fault = injected.fault
                self.say(fault.who, f"is back, {now_s - fault.at_s:.1f} s after {fault.kind}")

    def _shows_recovery(self, status: Status, injected: InjectedFault) -> bool:
        """Whether the status shows that a fault's target has recovered.

        The syncer has recovered once it merges again. A learner has recovered once P merges (P =
        number of fragments) have followed the fault, and recent merges include its work. After a
        kill, counting starts at the restarted learner's first step, because work from before the
        kill may still be merged.
        """
        versions, who = versions_in(status), injected.fault.who
        if not versions:
            return False
        if injected.fault.kind == KILL:
            member = status["learners"].get(who, {"incarnation": 0})
            has_restarted = member["incarnation"] > injected.incarnation
            if not (has_restarted and member["step"]):
                return False
        # Each merge raises one fragment's version by 1.
        if injected.merges_before is None:
            injected.merges_before = sum(versions)
        num_merges = sum(versions) - injected.merges_before
        if who == SYNCER:
            return num_merges > 0
        is_merged = who in status["learners"] and status["learners"][who]["merged_in"] > 0
        return num_merges >= len(versions) and is_merged

    def stop(self) -> None:
        """Stop injecting faults, and end all active ones."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join(STOP_S)
        self.targets.lift_all()
        for injected in self._active():
            injected.fault.over_s = round(self.clock(), 2)

    def _active(self) -> list[InjectedFault]:
        return [each for each in self.injected if not each.is_lifted]

    def _run(self) -> None:
        waiting = list(self.faults)
        begun_s = self.clock()
        while (waiting or self._active()) and not self._stop.is_set():
            now_s = self.clock() - begun_s
            for fault in [fault for fault in waiting if fault.at_s <= now_s]:
                if self._inject_if_ready(fault, now_s - fault.at_s):
                    waiting.remove(fault)
            for injected in self._active():
                if self.clock() >= injected.fault.at_s + injected.for_s:
                    self.targets.lift(injected.fault.who)
                    injected.fault.over_s = round(self.clock(), 2)
            time.sleep(TICK_S)
        self.left_out = waiting

    def _crashed(self, error: Exception) -> None:
        self.error = error  # `Campaign` raises it in the main thread

    def _inject_if_ready(self, fault: TimedFault, late_s: float) -> bool:
        """Inject a fault if its target is ready. Returns whether it was injected."""
        earlier = [each for each in self.injected if each.fault.who == fault.who]
        last = earlier[-1] if earlier else None
        if last is not None and not last.is_lifted:
            return False
        if last is not None and not last.has_recovered and late_s < PATIENCE_S:
            return False
        reported = Fault(fault.who, fault.kind, at_s=round(self.clock(), 2))
        injected = InjectedFault(reported, fault.for_s, self._incarnations.get(fault.who, 0))
        note = self.targets.begin(fault)
        if note is None:
            return False
        self.injected.append(injected)
        lasts = f" for {fault.for_s:g} s" if fault.for_s else ""
        details = f" ({note})" if note else ""
        self.say(fault.who, f"was hit by a fault: {fault.kind}{lasts}{details}")
        return True
