"""A run's history for the dashboard: metrics over time, what each learner was doing, and events.

The syncer adds its status about once a second, outside its control thread. `History` turns each
status into a `Point` for the charts, and compares it with the previous status to find events, such
as a site that has joined or was lost.

The history's size is bounded: the last few minutes are kept in full, and older points are thinned
out. The history is saved next to the run's log, so a restarted syncer can add to it, and a finished
run's dashboard needs no syncer.
"""

from __future__ import annotations

import logging
import time
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from atoll.common.observe.held_out import HELD_OUT
from atoll.common.observe.status import LearnerStatus, Status, is_at_rest
from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents
from atoll.core.reasons import ENDED
from atoll.core.states import AWAY, BUSY, LIVE

SAVE_EVERY_S = 10.0
MAX_POINTS = 2000
RECENT_POINTS = 600
"""This many of the newest points are never thinned out."""
LONGEST_GAP_S = 60.0
"""At most this much of a syncer's downtime counts against goodput. A longer gap probably means that
the run was paused on purpose."""
BRIEF_S = 5.0
"""If merging resumes within this time, no event is recorded for the stop."""
MAX_EVENTS = 1000
MAX_CHANGES = 5000
MAX_CURVES = 12
"""With more learners than this, the dashboard shows their median and range, not a curve for each.
"""

JOINING = "joining"
TRAINING = "training"
TROUBLED = "troubled"
GONE = "gone"
FINISHED = "finished"

log = logging.getLogger("atoll.syncer")


if TYPE_CHECKING:
    UncheckedStatus = Status
else:  # a history from another version is still worth reading
    UncheckedStatus = dict[str, Any]


class Point(NamedTuple):
    """The run at one moment. Most fields are running totals, so two points give a throughput.

    A point is stored as a JSON array, and `dashboard.js` relies on the order of these fields.
    """

    at: float
    trained: int = 0
    merged: int = 0
    loss: float | None = None
    """The median of the learners' latest losses. `lowest` and `highest` give the range."""
    lowest: float | None = None
    highest: float | None = None
    held_out: float | None = None
    """The last measured held-out loss of the merged model."""
    merged_s: float = 0.0
    """Learner time spent on steps that were merged. Divided by `asked_s`, this is the goodput."""
    asked_s: float = 0.0
    """The total time of all learners."""
    learners_merged: int = 0
    """How many learners were in a merge, out of `learners_live`. Both are sums over all rounds."""
    learners_live: int = 0
    bytes_in: int = 0
    bytes_out: int = 0
    waited_s: float = 0.0
    """How long rounds waited for slow learners, out of the `grace_s` they were allowed."""
    grace_s: float = 0.0
    shown: dict[str, float] = {}  # noqa: RUF012  # never changed
    """Medians of other metrics that the training loops report, by name."""
    steps: int = 0
    """Merged steps; 0 if the run is counted in tokens."""
    sites: dict[str, tuple[float | None, float | None]] = {}  # noqa: RUF012  # never changed
    """Each site's loss, and the merged model's last loss on that site's held-out data."""


class Event(NamedTuple):
    """Something that happened to a learner, or to the run if `learner` is empty."""

    at: float
    kind: str
    learner: str
    text: str


class Activity(NamedTuple):
    """A learner changed to the activity `doing` at time `at`."""

    at: float
    learner: str
    doing: str


class Lost(NamedTuple):
    """A learner's state when it was lost, kept until that learner's work is merged again."""

    at: float
    """When the learner took its last step. The syncer only notices later that it is missing."""
    incarnation: int
    tokens: int
    merged: int
    token_s: float
    """The learner's time per token, in seconds."""
    is_told: bool
    """Whether a "lost" event was recorded. There is none after a syncer restart, because learners
    that merely lost their connection keep training."""


class Past(msgspec.Struct):
    """The dashboard's data: the current status, and the points, events and changes up to `at`."""

    at: float = 0.0
    status: UncheckedStatus = {}
    contributed: dict[str, float] = {}
    """When each learner's work was last merged."""
    carried: dict[str, tuple[int, int]] = {}
    """Bytes received from and sent to each learner."""
    points: list[Point] = msgspec.field(default_factory=list, name="figures")
    """The data for the charts. Its key in the JSON is "figures"."""
    events: list[Event] = []
    changes: list[Activity] = []
    """Each change of what a learner was doing."""
    lost: dict[str, Lost] = {}
    """The learners that were lost, and haven't been merged since."""


class History:
    """Builds a run's history. Call `add` with every status, and `since` to answer the dashboard.

    The wall clock is read once, at the start. After that, times follow the monotonic clock, so they
    never jump, even if somebody sets the machine's clock.
    """

    def __init__(self, blobs: Blobs) -> None:
        self.past = load_history(blobs)
        self._blobs = blobs
        self._wall_s = max(time.time(), self.past.at) - time.monotonic()
        self._saved_at = self.past.at
        self._totals: tuple[int, ...] = ()
        """The running totals in the previous status, to compute how much each has grown."""
        self._token_s = 0.0
        """A learner's seconds per token, averaged over the most recently merged tokens."""
        self.held_out = self.past.points[-1].held_out if self.past.points else None
        self._expected: set[str] = set()
        """The sites that will report when they have evaluated the final model."""
        learners = self.past.status.get("learners", {})
        self._state = self.past.status.get("health", {}).get("state", "")
        self._doing = {name: doing_of(learner) for name, learner in learners.items()}

    def expect(self, site: str) -> None:
        """Note that this site will call `finish` after the run."""
        if len(self._expected) < MAX_CURVES:
            self._expected.add(site)

    def finish(self, site: str, held_out: float | None) -> None:
        """Note that a site is done. `held_out` is the final model's loss on its data, if any."""
        self._expected.discard(site)
        last = self.past.points[-1] if self.past.points else Point(0.0)
        if held_out is not None and site in last.sites:
            sites = last.sites | {site: (last.sites[site][0], held_out)}
            self.past.points.append(last._replace(at=self.past.at + 0.001, sites=sites))

    @property
    def expects_more(self) -> bool:
        """Whether a site that saw the run end may still be evaluating the final model."""
        learners = self.past.status.get("learners", {})
        return any(learners.get(site, {}).get("state") == FINISHED for site in [*self._expected])

    def since(self, at: float) -> Past:
        """The current status, and everything that happened after `at`."""
        past = self.past
        points = [point for point in past.points if point.at > at]
        events = [event for event in past.events if event.at > at]
        changes = [change for change in past.changes if change.at > at]
        return msgspec.structs.replace(past, points=points, events=events, changes=changes)

    def add(self, status: Status) -> None:
        """Add a new status."""
        past = self.past
        now = round(max(self._wall_s + time.monotonic(), past.at + 0.001), 3)
        is_over = is_at_rest(past.status)
        if is_over and not is_at_rest(status):
            # The run continues, initially without learners.
            is_over, self._doing = False, {}
        if status["phase"] == ENDED:  # learners that leave now aren't lost
            status = status | {"learners": at_the_end(past.status.get("learners", {}))}
        elif is_at_rest(status):
            status = status | {"learners": {}}
        else:
            status = status | {"learners": with_missing(past.status, status)}
        is_restarted = status["epoch"] != past.status.get("epoch", status["epoch"])
        if is_restarted:
            text = f"the syncer restarted after {now - past.at:.0f} s"
            self._add_event(now, "restarted", "", text)
        if "tally" in status and not is_over:  # a learner has joined
            self._note_learners(now, status["learners"], is_restarted)
            past.points.append(self._point(now, status))
        elif past.points and past.points[-1].held_out != self.held_out:  # measured after the end
            past.points.append(past.points[-1]._replace(at=now, held_out=self.held_out))
        self._note_health(now, status)
        if len(past.points) > MAX_POINTS:
            past.points = thinned(past.points)
        del past.events[:-MAX_EVENTS], past.changes[:-MAX_CHANGES]
        past.at, past.status = now, status

    @property
    def needs_saving(self) -> bool:
        """Whether it is time to save the history."""
        return self.past.at >= self._saved_at + SAVE_EVERY_S

    def save(self) -> None:
        """Save the history next to the run's log. Failures are ignored: the run doesn't need it."""
        self._saved_at = self.past.at
        try:
            documents.save(self._blobs, documents.HISTORY, msgspec.json.encode(self.past))
        except StoreError as error:
            log.debug("can't save the history for the dashboard: %s", error)

    # ------------------------------------------------------------ what happened

    def _add_event(self, now: float, kind: str, learner: str, text: str) -> None:
        self.past.events.append(Event(now, kind, learner, text))

    def _note_health(self, now: float, status: Status) -> None:
        """Add an event if the run's health has changed, unless it would only be noise."""
        health = status["health"]
        state = health["state"]
        text = f"{state}: {health['why']}" if health["why"] else state
        # After a syncer restart, all learners are away.
        away = [name for name, learner in status["learners"].items() if learner["state"] == AWAY]
        lost = {*self.past.lost, *away}
        if state == "degraded" and lost and {*status["troubles"]} <= lost:
            # The lost learners already have their own events. Add one only if merging has resumed.
            if self._state != "stopped":
                return
            state, text = "healthy", "merging again"
        if state == "stopped" and health["for_s"] < BRIEF_S:
            return  # for example, all learners take a long step together
        if state != self._state:
            self._state = state
            self._add_event(now, state, "", text)

    def _note_learners(
        self, now: float, learners: dict[str, LearnerStatus], is_restarted: bool
    ) -> None:
        """Record what each learner is doing, and events such as "joined" and "lost".

        After a syncer restart, all learners are away. That doesn't mean that they were lost,
        so there is no event for it. What they did while there was no syncer is unknown.
        """
        if is_restarted:
            silent_at = round(self.past.at + 0.001, 3)
            self.past.changes += [Activity(silent_at, name, GONE) for name in self._doing]
        before = self.past.status.get("learners", {})
        for name in sorted({*self._doing, *learners}):
            learner, was = learners.get(name), self._doing.get(name, GONE)
            doing = GONE if learner is None else doing_of(learner)
            if doing != was or is_restarted:
                self._doing[name] = doing
                self.past.changes.append(Activity(now, name, doing))
            if learner is None:
                del self._doing[name]
                self.past.lost.pop(name, None)
                self.past.contributed.pop(name, None)
                self._add_event(now, "left", name, "left")
                continue
            known = before.get(name, {})
            self._count_bytes(name, known, learner)
            is_new_life = learner["incarnation"] != known.get("incarnation")
            if was == GONE:
                self._add_event(now, "joined", name, "joined")
            elif was != AWAY and (doing == AWAY or is_new_life):
                self._note_lost(now, name, known, was == BUSY, is_restarted)
            replaced = learner["in_place_of"]
            if replaced and replaced != known.get("in_place_of"):
                self._add_event(now, "joined", name, f"replaces {replaced}")
            if doing != AWAY and learner["merged"] > (0 if is_new_life else known["merged"]):
                self.past.contributed[name] = now
                lost = self.past.lost.pop(name, None)
                if lost and (lost.is_told or lost.incarnation != learner["incarnation"]):
                    self._add_event(now, "healed", name, _healed(lost, learner, now))

    def _note_lost(
        self, now: float, name: str, known: LearnerStatus, was_busy: bool, is_restarted: bool
    ) -> None:
        """Record that a learner is away or has restarted. `known` is its previous status."""
        if is_restarted:  # no event: the learner may only have lost its connection
            self.past.lost.setdefault(name, lost_of(known, self.past.at, is_told=False))
            return
        at = now
        if was_busy:  # it had stopped taking steps before the syncer noticed
            pauses = (change.at for change in self.past.changes if change[1:] == (name, BUSY))
            at = max(pauses, default=now)
        self.past.lost.setdefault(name, lost_of(known, at, is_told=True))
        silent = f" {now - at:.0f} s after its last step" if now >= at + 1 else ""
        self._add_event(now, "lost", name, f"was lost{silent}")

    def _count_bytes(self, name: str, before: LearnerStatus, now: LearnerStatus) -> None:
        """Add a learner's new bytes to its total. The counters restart at 0 on each connection."""
        received, sent = self.past.carried.get(name, (0, 0))
        received += _growth(before.get("bytes_in", 0), now["bytes_in"])
        sent += _growth(before.get("bytes_out", 0), now["bytes_out"])
        self.past.carried[name] = (received, sent)

    # ------------------------------------------------------------ points

    def _point(self, now: float, status: Status) -> Point:
        """Compute the next point for the charts from a status."""
        last = self.past.points[-1] if self.past.points else Point(now)
        learners = status["learners"].values()
        live = [
            learner
            for learner in learners
            if learner["state"] in (LIVE, FINISHED) and learner["step"]
        ]
        metrics: dict[str, list[float]] = {}
        for learner in live:
            for name, value in learner["figures"].items():
                metrics.setdefault(name, []).append(value)
        losses = metrics.pop("loss", [])
        sites = {}
        if len(learners) <= MAX_CURVES:
            for name, learner in status["learners"].items():
                own = learner["figures"] if learner["state"] != AWAY else {}
                held_out_key = next((key for key in HELD_OUT if key in own), "")
                sites[name] = (own.get("loss"), own.get(held_out_key))
                metrics.pop(held_out_key, None)  # it has a chart of its own
        tally, counts = status["tally"], status["counts"]
        saved = (status["merged"], tally["learners_merged"], tally["learners_live"])
        totals = (*saved, counts["bytes_in"], counts["bytes_out"])
        before = self._totals or (*saved, 0, 0)  # a new syncer counts bytes from 0
        self._totals = totals
        tokens, learners_merged, learners_live, bytes_in, bytes_out = (
            max(0, to - since) for since, to in zip(before, totals, strict=True)
        )
        self._token_s = merged_token_s(self.past.status, status) or self._token_s
        asked_s = len(learners) * min(LONGEST_GAP_S, now - last.at) if status["trained"] else 0.0
        return Point(
            at=now,
            trained=status["trained"],
            merged=status["merged"],
            loss=median(losses) if losses else None,
            lowest=min(losses, default=None),
            highest=max(losses, default=None),
            held_out=self.held_out,
            merged_s=last.merged_s + tokens * self._token_s,
            asked_s=last.asked_s + asked_s,
            learners_merged=last.learners_merged + learners_merged,
            learners_live=last.learners_live + learners_live,
            bytes_in=last.bytes_in + bytes_in,
            bytes_out=last.bytes_out + bytes_out,
            waited_s=tally["waited_s"],
            grace_s=tally["grace_s"],
            shown={name: median(values) for name, values in sorted(metrics.items())},
            steps=status.get("merged_steps", 0),
            sites=sites,
        )


def _growth(before: int, now: int) -> int:
    """How much a counter has grown. If it has fallen, it has started again at 0."""
    return now - before if now >= before else now


def doing_of(learner: LearnerStatus) -> str:
    """The state that the dashboard shows for a learner.

    A live learner is shown as troubled if it has a problem. Otherwise it is joining until its first
    merge, and training after that.
    """
    if learner["state"] != LIVE:
        return str(learner["state"])
    if learner["trouble"]:
        return TROUBLED
    return TRAINING if learner["merged"] else JOINING


def lost_of(learner: LearnerStatus, at: float, is_told: bool) -> Lost:
    """The last known state of a lost learner."""
    tokens, merged = learner["tokens"], learner["merged"]
    return Lost(at, learner["incarnation"], tokens, merged, token_s_of(learner), is_told)


def token_s_of(learner: LearnerStatus) -> float:
    """A learner's time per token, in seconds."""
    return float(learner["step_s"] * learner["step"] / max(1, learner["tokens"]))


def merged_token_s(before: Status, now: Status) -> float:
    """Seconds per token, averaged over the tokens merged between two statuses; 0 if none."""
    tokens, seconds = 0, 0.0
    for name, learner in now["learners"].items():
        known = before.get("learners", {}).get(name, {})
        is_new_life = learner["incarnation"] != known.get("incarnation")
        risen = max(0, learner["merged"] - (0 if is_new_life else known["merged"]))
        tokens += risen
        seconds += risen * token_s_of(learner)
    return seconds / max(1, tokens)


def with_missing(before: Status, now: Status) -> dict[str, LearnerStatus]:
    """The learners in a status, plus the last known state of those that it lists as missing."""
    known = before.get("learners", {})
    learners = now.get("learners", {})
    gone = [name for name in now.get("missing", ()) if name in known and name not in learners]
    away: LearnerStatus = {"state": AWAY, "connected": False}
    return {name: known[name] | away for name in gone} | learners


def _healed(lost: Lost, learner: LearnerStatus, now: float) -> str:
    """Describe how long it took until a lost learner was merged again, and what the outage cost.

    The cost is the training time lost: the time without steps, plus any unmerged work that died
    with the process. It doesn't include work that arrives too late to be merged.
    """
    is_new_life = learner["incarnation"] != lost.incarnation
    tokens: int = learner["tokens"] + (lost.merged if is_new_life else 0)
    cost_s = round(now - lost.at - (tokens - lost.tokens) * lost.token_s)
    if lost.tokens == 0:
        how = "it hadn't taken a step before"
    elif is_new_life:
        how = f"restarted, which cost it {cost_s} s" if cost_s > 0 else "restarted"
    else:
        how = f"it took no steps for {cost_s} s" if cost_s > 0 else "it kept training"
    return f"merged again after {now - lost.at:.0f} s ({how})"


def at_the_end(learners: dict[str, LearnerStatus]) -> dict[str, LearnerStatus]:
    """Mark all learners as finished, except those that were away when the run ended."""
    return {
        name: learner if learner["state"] == AWAY else learner | {"state": FINISHED}
        for name, learner in learners.items()
    }


def thinned(points: list[Point]) -> list[Point]:
    """Keep the recent points, and up to half of the older ones, evenly spaced."""
    old, recent = points[:-RECENT_POINTS], points[-RECENT_POINTS:]
    apart_s = (old[-1].at - old[0].at) * 2 / (MAX_POINTS - RECENT_POINTS)
    kept = old[:1]
    for point in old:
        if point.at >= kept[-1].at + apart_s:
            kept.append(point)
    return kept + recent


def load_history(blobs: Blobs) -> Past:
    """The saved history; an empty one if there is none, or if it can't be read."""
    try:
        return msgspec.json.decode(documents.load(blobs, documents.HISTORY), type=Past)
    except msgspec.MsgspecError:
        return Past()
