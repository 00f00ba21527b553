"""A run's history for the dashboard: metrics over time, what each learner was doing, and events.

The syncer adds its status about once a second, outside its control thread. `History` turns each
status into a `Point` for the charts, and compares it with the previous status to find events, such
as a site that has joined or was lost.

A *learner* is a site's training process. It is *live* while it takes steps, *busy* while it is
connected but takes none, and *away* once it is unreachable. Its *incarnation* changes whenever it
joins anew, and its counters then restart at 0. A learner that goes away or restarts is *lost*,
until its work is merged again and it has *healed*.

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
TICK_S = 0.001
"""Times must increase strictly, because the dashboard asks for everything after a given time."""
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
    """The time that all learners together could have spent on training."""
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


class _Totals(NamedTuple):
    """The counters in a status from which `Point` has running totals."""

    merged_tokens: int
    learners_merged: int
    learners_live: int
    bytes_in: int
    bytes_out: int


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
    """How many of the `tokens` that it had trained were merged."""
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
        """Add this to the monotonic clock to get seconds since 1970."""
        self._saved_at = self.past.at
        self._totals: _Totals | None = None
        """The running totals in the previous status, to compute how much each has grown."""
        self._token_s = 0.0
        """A learner's seconds per token, averaged over the most recently merged tokens."""
        self.held_out = self.past.points[-1].held_out if self.past.points else None
        """The merged model's latest held-out loss. The syncer sets it when one is reported."""
        self._expected: set[str] = set()
        """The sites that will report when they have evaluated the final model."""
        learners = self.past.status.get("learners", {})
        self._health_state = self.past.status.get("health", {}).get("state", "")
        """The run's health, as of its last event."""
        self._doing = {name: doing_of(learner) for name, learner in learners.items()}
        """Each learner's latest activity (`doing_of`)."""

    def expect(self, site: str) -> None:
        """Note that this site will call `finish` after the run."""
        if len(self._expected) < MAX_CURVES:
            self._expected.add(site)

    def finish(self, site: str, held_out: float | None) -> None:
        """Note that a site is done. `held_out` is the final model's loss on its data, if any."""
        self._expected.discard(site)
        last = self.past.points[-1] if self.past.points else Point(0.0)
        if held_out is not None and site in last.sites:
            training_loss, _ = last.sites[site]
            sites = last.sites | {site: (training_loss, held_out)}
            self.past.points.append(last._replace(at=self.past.at + TICK_S, sites=sites))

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
        now = round(max(self._wall_s + time.monotonic(), past.at + TICK_S), 3)
        # A run is *at rest* once it has ended or is suspended. Only its first such status gets a
        # point, so that the charts end there.
        was_at_rest = is_at_rest(past.status)
        stays_at_rest = was_at_rest and is_at_rest(status)
        if was_at_rest and not stays_at_rest:
            self._doing = {}  # the run continues, initially without learners
        status = status | {"learners": _learners_to_show(past.status, status)}
        # The epoch counts the starts of the syncer.
        is_restarted = status["epoch"] != past.status.get("epoch", status["epoch"])
        if is_restarted:
            text = f"the syncer restarted after {now - past.at:.0f} s"
            self._add_event(now, "restarted", "", text)
        has_begun = "tally" in status  # this key appears once the first learner has joined
        if has_begun and not stays_at_rest:
            self._note_learners(now, status["learners"], is_restarted)
            past.points.append(self._next_point(now, status))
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
            if self._health_state != "stopped":
                return
            state, text = "healthy", "merging again"
        if state == "stopped" and health["for_s"] < BRIEF_S:
            return  # for example, all learners take a long step together
        if state != self._health_state:
            self._health_state = state
            self._add_event(now, state, "", text)

    def _note_learners(
        self, now: float, learners: dict[str, LearnerStatus], is_restarted: bool
    ) -> None:
        """Record what each learner is doing, and events such as "joined" and "lost".

        After a syncer restart, all learners are away. That doesn't mean that they were lost,
        so there is no event for it. What they did while there was no syncer is unknown.
        """
        if is_restarted:
            silent_at = round(self.past.at + TICK_S, 3)
            self.past.changes += [Activity(silent_at, name, GONE) for name in self._doing]
        before = self.past.status.get("learners", {})
        for name in sorted({*self._doing, *learners}):
            learner = learners.get(name)
            was_doing = self._doing.get(name, GONE)
            doing = GONE if learner is None else doing_of(learner)
            if doing != was_doing or is_restarted:
                self._doing[name] = doing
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
                    now, name, previous, was_busy=was_doing == BUSY, is_restarted=is_restarted
                )
            replaced = learner["in_place_of"]
            if replaced and replaced != previous.get("in_place_of"):
                self._add_event(now, "joined", name, f"replaces {replaced}")
            if doing != AWAY and _newly_merged_tokens(previous, learner) > 0:
                self._note_merged(now, name, learner)

    def _note_left(self, now: float, name: str) -> None:
        """Forget a learner that the status no longer lists, not even as missing."""
        del self._doing[name]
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
        if lost.is_told or lost.incarnation != learner["incarnation"]:
            self._add_event(now, "healed", name, _describe_healing(lost, learner, now))

    def _note_lost(
        self, now: float, name: str, previous: LearnerStatus, was_busy: bool, is_restarted: bool
    ) -> None:
        """Record that a learner is away or has restarted. `previous` is its previous status."""
        if is_restarted:  # no event: the learner may only have lost its connection
            self.past.lost.setdefault(name, lost_of(previous, self.past.at, is_told=False))
            return
        at = now
        if was_busy:  # it had stopped taking steps before the syncer noticed
            pauses = (
                change.at
                for change in self.past.changes
                if change.learner == name and change.doing == BUSY
            )
            at = max(pauses, default=now)
        self.past.lost.setdefault(name, lost_of(previous, at, is_told=True))
        silent = f" {now - at:.0f} s after its last step" if now >= at + 1 else ""
        self._add_event(now, "lost", name, f"was lost{silent}")

    def _count_bytes(self, name: str, before: LearnerStatus, now: LearnerStatus) -> None:
        """Add a learner's new bytes to its total. The counters restart at 0 on each connection."""
        received, sent = self.past.carried.get(name, (0, 0))
        received += _growth(before.get("bytes_in", 0), now["bytes_in"])
        sent += _growth(before.get("bytes_out", 0), now["bytes_out"])
        self.past.carried[name] = (received, sent)

    # ------------------------------------------------------------ points

    def _next_point(self, now: float, status: Status) -> Point:
        """Compute the next point for the charts from a status."""
        last = self.past.points[-1] if self.past.points else Point(now)
        learners = status["learners"].values()
        metrics = _metrics_of_active_learners(status)
        losses = metrics.pop("loss", [])
        sites = {}
        if len(learners) <= MAX_CURVES:
            for name, learner in status["learners"].items():
                own = learner["figures"] if learner["state"] != AWAY else {}
                held_out_key = next((key for key in HELD_OUT if key in own), "")
                sites[name] = (own.get("loss"), own.get(held_out_key))
                metrics.pop(held_out_key, None)  # it has a chart of its own
        added = self._advance_totals(status)
        self._token_s = merged_token_s(self.past.status, status) or self._token_s
        # Goodput is the time spent on merged steps, out of all learners' time since the first step.
        asked_s = len(learners) * min(LONGEST_GAP_S, now - last.at) if status["trained"] else 0.0
        return Point(
            at=now,
            trained=status["trained"],
            merged=status["merged"],
            loss=median(losses) if losses else None,
            lowest=min(losses, default=None),
            highest=max(losses, default=None),
            held_out=self.held_out,
            merged_s=last.merged_s + added.merged_tokens * self._token_s,
            asked_s=last.asked_s + asked_s,
            learners_merged=last.learners_merged + added.learners_merged,
            learners_live=last.learners_live + added.learners_live,
            bytes_in=last.bytes_in + added.bytes_in,
            bytes_out=last.bytes_out + added.bytes_out,
            waited_s=status["tally"]["waited_s"],
            grace_s=status["tally"]["grace_s"],
            shown={name: median(values) for name, values in sorted(metrics.items())},
            steps=status.get("merged_steps", 0),
            sites=sites,
        )

    def _advance_totals(self, status: Status) -> _Totals:
        """Remember the counters in a status, and return how much each has grown since the last."""
        totals = _Totals(
            merged_tokens=status["merged"],
            learners_merged=status["tally"]["learners_merged"],
            learners_live=status["tally"]["learners_live"],
            bytes_in=status["counts"]["bytes_in"],
            bytes_out=status["counts"]["bytes_out"],
        )
        # A new syncer counts bytes from 0, but restores the other counters from the log.
        before = self._totals or totals._replace(bytes_in=0, bytes_out=0)
        self._totals = totals
        return _Totals(*(max(0, new - old) for old, new in zip(before, totals, strict=True)))


def _metrics_of_active_learners(status: Status) -> dict[str, list[float]]:
    """For each metric, its latest value at every live or finished learner that has trained."""
    metrics: dict[str, list[float]] = {}
    for learner in status["learners"].values():
        if learner["state"] in (LIVE, FINISHED) and learner["step"]:
            for name, value in learner["figures"].items():
                metrics.setdefault(name, []).append(value)
    return metrics


def _has_rejoined(previous: LearnerStatus, learner: LearnerStatus) -> bool:
    """Whether a learner has joined anew since its `previous` status, which may be empty."""
    return learner["incarnation"] != previous.get("incarnation")


def _newly_merged_tokens(previous: LearnerStatus, learner: LearnerStatus) -> int:
    """How many of a learner's tokens were merged since its `previous` status."""
    merged_before = 0 if _has_rejoined(previous, learner) else previous["merged"]
    return max(0, learner["merged"] - merged_before)


def _learners_to_show(before: Status, now: Status) -> dict[str, LearnerStatus]:
    """The learners that the dashboard lists for the status `now`, which follows `before`."""
    if now["phase"] == ENDED:  # learners that leave now aren't lost, so keep the previous list
        return at_the_end(before.get("learners", {}))
    if is_at_rest(now):  # suspended
        return {}
    return with_missing(before, now)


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
        previous = before.get("learners", {}).get(name, {})
        new_tokens = _newly_merged_tokens(previous, learner)
        tokens += new_tokens
        seconds += new_tokens * token_s_of(learner)
    return seconds / max(1, tokens)


def with_missing(before: Status, now: Status) -> dict[str, LearnerStatus]:
    """The learners in a status, plus the last known state of those that it lists as missing."""
    previous = before.get("learners", {})
    learners = now.get("learners", {})
    gone = [name for name in now.get("missing", ()) if name in previous and name not in learners]
    away: LearnerStatus = {"state": AWAY, "connected": False}
    return {name: previous[name] | away for name in gone} | learners


def _describe_healing(lost: Lost, learner: LearnerStatus, now: float) -> str:
    """Describe how long it took until a lost learner was merged again, and what the outage cost.

    The cost is the training time lost: the time without steps, plus any unmerged work that died
    with the process. It doesn't include work that arrives too late to be merged.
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
