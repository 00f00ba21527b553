"""Finds what has happened to each learner, by comparing a run's status with the previous one.

A *learner* is a site's training process. Its *incarnation* changes whenever it joins anew, and its
counters then restart at 0. The dashboard's timeline shows its *activity*:

    joining     it takes steps, but none of its work has been merged yet
    training    it takes steps, and some of its work has been merged
    troubled    it takes steps, but has a problem
    busy        it is connected, but takes no steps
    away        it is unreachable
    finished    it was there when the run ended
    gone        the status doesn't list it, or there is no syncer

The dashboard also lists these *events*:

    joined      it appears in the status, or replaces another site
    lost        it goes away, or has a new incarnation
    healed      new work of a lost learner is merged
    left        it disappears from the status
"""

from __future__ import annotations

from atoll.common.observe.dashboard.past import TICK_S, Activity, Event, Lost, Past
from atoll.common.observe.status import LearnerStatus, Status, is_at_rest
from atoll.core.reasons import ENDED
from atoll.core.states import AWAY, BUSY, LIVE

JOINING = "joining"
TRAINING = "training"
TROUBLED = "troubled"
GONE = "gone"
FINISHED = "finished"


class LearnerEvents:
    """Records the learners' activities, events and traffic in `past`, the dashboard's data.

    `past.status` is the previous status, and `past.at` is its time. These fields are updated here:

        changes       each change of a learner's activity
        events        the events in the table above
        lost          the last known state of each lost learner, until it has healed
        contributed   when each learner's work was last merged
        carried       the bytes that the syncer has received from, and sent to, each learner
    """

    def __init__(self, past: Past) -> None:
        self.past = past
        learners = past.status.get("learners", {})
        self._activities = {name: _activity_of(learner) for name, learner in learners.items()}
        """Each learner's latest activity."""

    def forget_learners(self) -> None:
        """Treat every learner in the next status as one that has just joined."""
        self._activities = {}

    def compare(self, now: float, learners: dict[str, LearnerStatus], is_new_syncer: bool) -> None:
        """Record what each learner is doing, and events such as "joined" and "lost".

        `past.status` must still be the previous status. Right after a syncer restart, all learners
        are away. That doesn't mean that they were lost, so there is no event for it.
        """
        if is_new_syncer:  # what the learners did while there was no syncer is unknown
            # End their activities just after the last status of the old syncer.
            silent_at = round(self.past.at + TICK_S, 3)
            self.past.changes += [Activity(silent_at, name, GONE) for name in self._activities]
        before = self.past.status.get("learners", {})
        for name in sorted({*self._activities, *learners}):
            learner = learners.get(name)
            was_doing = self._activities.get(name, GONE)
            doing = GONE if learner is None else _activity_of(learner)
            if doing != was_doing or is_new_syncer:
                self._activities[name] = doing
                self.past.changes.append(Activity(now, name, doing))
            if learner is None:
                self._note_left(now, name)
                continue
            previous = before.get(name, {})
            self._count_bytes(name, previous, learner)
            if was_doing == GONE:
                self._add_event(now, "joined", name, "joined")
            elif was_doing != AWAY and (doing == AWAY or _has_rejoined(previous, learner)):
                # A quick restart can fall between two statuses, so that it is never seen away.
                self._note_lost(
                    now, name, previous, was_busy=was_doing == BUSY, is_new_syncer=is_new_syncer
                )
            replaced = learner["in_place_of"]
            if replaced and replaced != previous.get("in_place_of"):
                self._add_event(now, "joined", name, f"replaces {replaced}")
            if doing != AWAY and newly_merged_tokens(previous, learner) > 0:
                self._note_merged(now, name, learner)

    def _note_left(self, now: float, name: str) -> None:
        """Forget a learner that the status no longer lists, not even as missing."""
        del self._activities[name]
        self.past.lost.pop(name, None)
        self.past.contributed.pop(name, None)
        self._add_event(now, "left", name, "left")

    def _note_merged(self, now: float, name: str, learner: LearnerStatus) -> None:
        """Record that new work of a learner was merged. If the learner was lost, it has healed."""
        self.past.contributed[name] = now
        lost = self.past.lost.pop(name, None)
        if lost is None:
            return
        # A learner that has only reconnected to a restarted syncer needs no event.
        has_lost_event = lost.is_told
        if has_lost_event or lost.incarnation != learner["incarnation"]:
            self._add_event(now, "healed", name, _describe_healing(lost, learner, now))

    def _note_lost(
        self, now: float, name: str, previous: LearnerStatus, was_busy: bool, is_new_syncer: bool
    ) -> None:
        """Record that a learner is away or has restarted. `previous` is its previous status."""
        if is_new_syncer:  # no event: the learner may only have lost its connection
            self.past.lost.setdefault(
                name, _last_known_state(previous, self.past.at, has_lost_event=False)
            )
            return
        # A busy learner had stopped taking steps before the syncer noticed that it was missing.
        last_step_at = self._busy_since(now, name) if was_busy else now
        self.past.lost.setdefault(
            name, _last_known_state(previous, last_step_at, has_lost_event=True)
        )
        delay = ""
        if now >= last_step_at + 1:
            delay = f" {now - last_step_at:.0f} s after its last step"
        self._add_event(now, "lost", name, f"was lost{delay}")

    def _busy_since(self, now: float, name: str) -> float:
        """When a learner last became busy; `now` if there is no record of that."""
        times = (
            change.at
            for change in self.past.changes
            if change.learner == name and change.doing == BUSY
        )
        return max(times, default=now)

    def _count_bytes(self, name: str, previous: LearnerStatus, learner: LearnerStatus) -> None:
        """Add a learner's new bytes to its total. The counters restart at 0 on each connection."""
        received, sent = self.past.carried.get(name, (0, 0))
        received += _growth(previous.get("bytes_in", 0), learner["bytes_in"])
        sent += _growth(previous.get("bytes_out", 0), learner["bytes_out"])
        self.past.carried[name] = (received, sent)

    def _add_event(self, now: float, kind: str, learner: str, text: str) -> None:
        self.past.events.append(Event(now, kind, learner, text))


def learners_to_show(before: Status, status: Status) -> dict[str, LearnerStatus]:
    """The learners that the dashboard lists for `status`, which follows `before`."""
    if status["phase"] == ENDED:  # learners that leave now aren't lost, so keep the previous list
        return _at_the_end(before.get("learners", {}))
    if is_at_rest(status):  # suspended
        return {}
    return _with_missing(before, status)


def _with_missing(before: Status, status: Status) -> dict[str, LearnerStatus]:
    """The learners in a status, plus the last known state of those that it lists as missing.

    A *missing* learner is no longer in the run, but the run still misses it. It is shown as away.
    """
    previous = before.get("learners", {})
    learners = status.get("learners", {})
    missing = [
        name for name in status.get("missing", ()) if name in previous and name not in learners
    ]
    away: LearnerStatus = {"state": AWAY, "connected": False}
    return {name: previous[name] | away for name in missing} | learners


def _at_the_end(learners: dict[str, LearnerStatus]) -> dict[str, LearnerStatus]:
    """Mark all learners as finished, except those that were away when the run ended."""
    return {
        name: learner if learner["state"] == AWAY else learner | {"state": FINISHED}
        for name, learner in learners.items()
    }


def _activity_of(learner: LearnerStatus) -> str:
    """A learner's activity, as in the table above. A *live* learner is one that takes steps."""
    if learner["state"] != LIVE:
        return str(learner["state"])
    if learner["trouble"]:
        return TROUBLED
    return TRAINING if learner["merged"] else JOINING


def _has_rejoined(previous: LearnerStatus, learner: LearnerStatus) -> bool:
    """Whether a learner has joined anew since its `previous` status, which may be empty."""
    return learner["incarnation"] != previous.get("incarnation")


def newly_merged_tokens(previous: LearnerStatus, learner: LearnerStatus) -> int:
    """How many of a learner's tokens were merged since its `previous` status."""
    merged_before = 0 if _has_rejoined(previous, learner) else previous["merged"]
    return max(0, learner["merged"] - merged_before)


def seconds_per_token(learner: LearnerStatus) -> float:
    """A learner's time per token, in seconds."""
    return float(learner["step_s"] * learner["step"] / max(1, learner["tokens"]))


def _last_known_state(learner: LearnerStatus, at: float, has_lost_event: bool) -> Lost:
    """The last known state of a lost learner."""
    return Lost(
        at=at,
        incarnation=learner["incarnation"],
        tokens=learner["tokens"],
        merged=learner["merged"],
        token_s=seconds_per_token(learner),
        is_told=has_lost_event,
    )


def _describe_healing(lost: Lost, learner: LearnerStatus, now: float) -> str:
    """Describe how long it took until a lost learner was merged again, and what the outage cost.

    The cost is the training time lost: the time without steps, plus any unmerged work that died
    with the process. It doesn't include work that arrives too late to be merged.

    For example, a learner is lost with 50 s of training, of which 40 s are merged. It restarts, and
    is merged again 60 s later, with 20 s of new training. So it has gained 40 + 20 - 50 = 10 s of
    training in 60 s, and the cost is 50 s.
    """
    has_restarted = learner["incarnation"] != lost.incarnation
    # After a restart, only the merged tokens of the old process are left.
    kept_tokens: int = learner["tokens"] + (lost.merged if has_restarted else 0)
    useful_s = (kept_tokens - lost.tokens) * lost.token_s  # negative if more was lost than trained
    cost_s = round(now - lost.at - useful_s)
    if lost.tokens == 0:
        how = "it hadn't taken a step before"
    elif has_restarted:
        how = f"restarted, which cost it {cost_s} s" if cost_s > 0 else "restarted"
    else:
        how = f"it took no steps for {cost_s} s" if cost_s > 0 else "it kept training"
    return f"merged again after {now - lost.at:.0f} s ({how})"


def _growth(old: int, new: int) -> int:
    """How much a counter has grown. If it has fallen, it has started again at 0."""
    return new - old if new >= old else new
