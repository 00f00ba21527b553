"""Small messages for tests, each about one thing.

The real messages, `Standing` and `News`, always hold the whole state. Tests are clearer if they
send a `Report` and expect a `Call`. These small messages are called *words*:

    tests of the syncer     `Voice` turns words into a standing, `Ears` finds the new words in news
    tests of a learner      `Teller` turns words into news, `overheard` finds the new words in a
                            standing
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

from atoll.core import messages as msg
from atoll.core.ids import Cut, CutId, Mark
from atoll.core.messages import Granted, News, Standing
from atoll.core.reasons import ENDED, LIFE_OVER, REPLACED
from atoll.core.syncer.state import FINISHING, INITIAL, TRAINING

__all__ = ["Granted"]

# ---------------------------------------------------------------- words of a learner


@dataclass(frozen=True)
class Hello:
    """The learner asks to join, or reconnects with the life `incarnation`."""

    learner: str
    process: str
    layout: str
    incarnation: int = 0


@dataclass(frozen=True)
class Report:
    """The learner has done a step."""

    learner: str
    incarnation: int
    step: int
    tokens: int
    pace_s: float
    figures: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Beat:
    """The learner is alive, but has done no step."""

    learner: str
    incarnation: int
    step_age_s: float = 0.0
    fetch_s: float = 0.0
    sent: tuple[Cut, ...] = ()
    busy: str = ""
    troubles: tuple[str, ...] = ()


@dataclass(frozen=True)
class Announce:
    """The learner begins to upload a cut."""

    cut: Cut


@dataclass(frozen=True)
class WantData:
    """The learner wants `ahead` unused leases."""

    learner: str
    incarnation: int
    ahead: int


@dataclass(frozen=True)
class DataPosition:
    """How far the learner is in a lease."""

    learner: str
    incarnation: int
    tokens: int
    lease: int
    position: str
    finished: bool


@dataclass(frozen=True)
class Leave:
    """The learner leaves."""

    learner: str
    incarnation: int
    why: str
    is_done: bool = True


UP = (Hello, Report, Beat, Announce, WantData, DataPosition, Leave)


@dataclass
class Voice:
    """The standing of one process. Every word changes it."""

    now: Standing

    def say(self, word: Any, epoch: int = 0, heard: int = 0) -> Standing:
        """The standing after this word."""
        now = replace(self.now, number=self.now.number + 1, epoch=epoch, heard=heard)
        match word:
            case Hello():
                now = replace(now, layout=word.layout, incarnation=word.incarnation)
            case Report():
                done = {"step": word.step, "tokens": word.tokens, "pace_s": word.pace_s}
                now = replace(now, **done, figures=word.figures, step_age_s=0.0, busy="")
            case Beat():
                times = {"step_age_s": word.step_age_s, "fetch_s": word.fetch_s}
                state = {"busy": word.busy, "troubles": word.troubles}
                now = replace(now, **times, **state, sending=(), sent=word.sent)
            case Announce():
                others = [cut for cut in now.sending if cut.id != word.cut.id]
                # A real learner forgets a cut once it has heard of its fate.
                now = replace(now, sending=(*others[-8:], word.cut))
            case WantData():
                now = replace(now, ahead=word.ahead)
            case DataPosition():
                at = msg.Position(word.lease, word.tokens, word.position, word.finished)
                now = replace(now, positions=(at,))
            case Leave():
                now = replace(now, leaving=word.why or "left", is_done=word.is_done)
        self.now = replace(now, ahead=0, positions=(), leaving="", is_done=True)
        return now


def speaker(word: Any) -> tuple[str, int]:
    """The learner and the life that a word comes from."""
    id = word.cut.id if hasattr(word, "cut") else word
    return id.learner, id.incarnation


def overheard(standing: Standing, before: Standing | None) -> list[Any]:
    """The words for everything that changed since the standing `before`."""
    life = (standing.learner, standing.incarnation)
    if not standing.incarnation:
        return [Hello(standing.learner, standing.process, standing.layout)]
    if before is not None and before.incarnation != standing.incarnation:
        before = None
    known, old = (before.sending, before.positions) if before else ((), ())
    new: list[Any] = [Announce(cut) for cut in standing.sending if cut not in known]
    new += [
        DataPosition(*life, at.tokens, at.lease, at.position, at.finished)
        for at in standing.positions
        if at not in old
    ]
    if standing.ahead:
        new.append(WantData(*life, standing.ahead))
    if standing.leaving:
        return [*new, Leave(*life, standing.leaving, standing.is_done)]
    if standing.step and (before is None or standing.step > before.step):
        done = (standing.step, standing.tokens, standing.pace_s, standing.figures)
        return [*new, Report(*life, *done)]
    state = (standing.sent, standing.busy, standing.troubles)
    return [*new, Beat(*life, standing.step_age_s, standing.fetch_s, *state)]


# ---------------------------------------------------------------- words of the syncer


@dataclass(frozen=True)
class Welcome:
    """The process has joined. `ready`: version 0 exists."""

    epoch: int
    learner: str
    incarnation: int
    ready: bool
    process: str


@dataclass(frozen=True)
class Rejected:
    """The process can't join, or its life is over."""

    epoch: int
    learner: str
    code: str
    sentence: str
    final: bool
    process: str
    incarnation: int = 0


@dataclass(frozen=True)
class Initialise:
    """This learner has to upload version 0."""

    epoch: int


@dataclass(frozen=True)
class Begin:
    """Version 0 of every fragment exists."""

    epoch: int


@dataclass(frozen=True)
class Progress:
    """How much of the budget is merged."""

    epoch: int
    merged: int
    budget: int
    in_steps: bool = False


@dataclass(frozen=True)
class Finishing:
    """The last rounds have begun."""

    epoch: int


@dataclass(frozen=True)
class Ended:
    """The run is over."""

    epoch: int
    why: str


@dataclass(frozen=True)
class Call:
    """The syncer asks for a cut of this fragment."""

    epoch: int
    fragment: int
    number: int
    tau: int


@dataclass(frozen=True)
class Published:
    """A new version. `mine`: the last cut of this learner that was merged."""

    epoch: int
    fragment: int
    version: int
    digest: str
    mine: Mark | None = None


@dataclass(frozen=True)
class Dropped:
    """A cut won't be merged."""

    epoch: int
    cut: CutId
    fragment: int
    code: str
    sentence: str


@dataclass(frozen=True)
class Wanted:
    """A cut has to be uploaded again."""

    epoch: int
    cut: CutId
    fragment: int


DOWN = (
    *(Welcome, Rejected, Initialise, Begin, Progress, Finishing, Ended),
    *(Call, Published, Dropped, Wanted, Granted),
)


@dataclass
class Ears:
    """Reads the news that one process gets over its connection."""

    last: News | None = None
    versions: dict[int, int] = field(default_factory=dict)
    calls: dict[int, int] = field(default_factory=dict)
    leases: set[int] = field(default_factory=set)

    def words(self, news: News) -> list[Any]:
        """The words that are new, in the order in which a learner handles them."""
        epoch, who = news.epoch, (news.learner, news.incarnation)
        if news.refused:
            why = (news.refused, news.why, news.final, news.process, news.incarnation)
            return [Rejected(epoch, news.learner, *why)]
        last = self.last
        if last is None or (last.epoch, last.incarnation) != (epoch, news.incarnation):
            last = self.last = None
            self.versions, self.calls, self.leases = {}, {}, set()
        self.last, new = news, []
        if last is None:
            new.append(Welcome(epoch, *who, news.phase != INITIAL, news.process))
        for each in news.fragments:
            if each.version > self.versions.get(each.fragment, -1):
                self.versions[each.fragment] = each.version
                mark = Mark(*who, each.merged_cut, each.merged_in) if each.merged_cut else None
                what = (each.fragment, each.version, each.digest, mark)
                new.append(Published(epoch, *what))
        again = set()
        for fate in news.fates:
            cut = CutId(*who, fate.cut)
            if fate.code == msg.WANTED:
                new.append(Wanted(epoch, cut, fate.fragment))
            else:
                again.add(fate.fragment)
                new.append(Dropped(epoch, cut, fate.fragment, fate.code, fate.sentence))
        for each in news.fragments:
            is_new = each.call > self.calls.get(each.fragment, 0) or each.fragment in again
            if each.call and is_new:
                self.calls[each.fragment] = each.call
                new.append(Call(epoch, each.fragment, each.call, each.tau))
        new += [each for each in news.leases if each.lease not in self.leases]
        self.leases |= {each.lease for each in news.leases}
        if news.initialise and not (last and last.initialise):
            new.append(Initialise(epoch))
        return new + self._of_run(news, last)

    def _of_run(self, news: News, last: News | None) -> list[Any]:
        new: list[Any] = []
        if news.phase == TRAINING and last and last.phase == INITIAL:
            new.append(Begin(news.epoch))
        is_begun = news.phase != INITIAL
        if is_begun and (last is None or last.phase == INITIAL or news.merged != last.merged):
            how = (news.merged, news.budget, news.in_steps)
            new.append(Progress(news.epoch, *how))
        if last is None or last.phase != news.phase:
            if news.phase == FINISHING:
                new.append(Finishing(news.epoch))
            if news.phase == ENDED:
                new.append(Ended(news.epoch, news.why))
        return new


@dataclass
class Teller:
    """Makes the news for one process. Every word changes them."""

    now: News

    @staticmethod
    def to(learner: str, process: str) -> Teller:
        """For a process that hasn't joined yet."""
        return Teller(News(1, 0, learner, process, 0, INITIAL, budget=10**12))

    def tell(self, word: Any) -> News:
        """The news after this word."""
        epoch = getattr(word, "epoch", self.now.epoch)
        now = replace(self.now, epoch=epoch, number=self.now.number + 1)
        once: dict[str, Any] = {}
        match word:
            case Welcome():
                phase = TRAINING if word.ready else INITIAL
                who = {"learner": word.learner, "process": word.process or now.process}
                now = replace(now, **who, incarnation=word.incarnation, phase=phase)
            case Rejected():
                who = {"learner": word.learner, "process": word.process or now.process}
                life = word.incarnation if word.code in (LIFE_OVER, REPLACED) else now.incarnation
                how = {"refused": word.code, "why": word.sentence, "final": word.final}
                once = {**who, **how, "incarnation": life}
            case Initialise():
                now = replace(now, initialise=True)
            case Begin():
                now = replace(now, phase=TRAINING, initialise=False)
            case Progress():
                how = {"merged": word.merged, "budget": word.budget, "in_steps": word.in_steps}
                now = replace(now, **how)
            case Finishing():
                now = replace(now, phase=FINISHING)
            case Ended():
                now = replace(now, phase=ENDED, why=word.why)
            case Published():
                mine = (word.mine.cut, word.mine.version) if word.mine else (0, -1)
                what = (word.fragment, word.version, word.digest, *mine)
                once = {"fragments": (msg.FragmentNews(*what),)}
            case Call():
                what = (word.fragment, 0, "", 0, -1, word.number, word.tau)
                once = {"fragments": (msg.FragmentNews(*what),)}
            case Dropped():
                fate = msg.Fate(word.cut.number, word.fragment, word.code, word.sentence)
                once = {"fates": (fate,)}
            case Wanted():
                fate = msg.Fate(word.cut.number, word.fragment, msg.WANTED, "")
                once = {"fates": (fate,)}
            case Granted():
                once = {"leases": (word,)}
            case _:
                raise AssertionError(f"not a word of the syncer: {word}")
        self.now = now
        return replace(now, **once)
