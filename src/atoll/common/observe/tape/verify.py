"""`atoll verify`: replays a run's tapes, and checks the rules in `checks.py`.

A tape records the events that a *core* (the state machine of the syncer or a learner) has handled.
The events go through the cores again, which have to make the same decisions as before.

Torn tapes, whose end is cut off, and missing tapes are reported but aren't errors: processes get
killed, and old files are deleted. A damaged tape is an error, and so is a gap in the file numbers.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from atoll import __version__
from atoll.common.observe.tape.checks import RULES, Checks
from atoll.common.observe.tape.learner_checks import check_learner
from atoll.common.observe.tape.read import Tape, TapedEvent, TapeError, read_tapes
from atoll.core.effects import Effect
from atoll.core.learner.core import LearnerCore
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer.core import SyncerCore

WHOLE = "tapes_are_whole"
LEDGER = "ledger_has_no_gap_or_overlap"
REPLAY = "same_events_same_decisions"
ALL_RULES = {
    WHOLE: "Every checksum matches, and no file is missing.",
    REPLAY: "When replayed, the cores make the same decisions.",
    LEDGER: "Every trained token is merged, dropped, in flight or not yet sent.",
    **RULES,
}


@dataclass(frozen=True, slots=True)
class CheckResult:
    """A rule, and the first violation if there is one."""

    name: str
    ok: bool
    rule: str
    detail: str


@dataclass(slots=True)
class VerifyReport:
    """The result for each rule, and which tapes were incomplete."""

    ok: bool = True
    parties: list[str] = field(default_factory=list)
    checks: list[CheckResult] = field(default_factory=list)
    torn: list[str] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    @property
    def failed(self) -> list[str]:
        """The names of the rules that were violated."""
        return [check.name for check in self.checks if not check.ok]


def verify(root: Path) -> VerifyReport:
    """Check the tapes in a folder. Raises TapeError if there are none."""
    found = read_tapes(root)
    report = VerifyReport(torn=found.torn, missing=found.missing)
    report.parties = list(dict.fromkeys(tape.party for tape in found.tapes))
    wrong = [(WHOLE, text) for text in found.damage]
    settings = found.tapes[0].header.settings if found.tapes else ProtocolSettings()
    checks = Checks(settings, wrong=wrong, num_checked=Counter({WHOLE: len(found.tapes)}))

    # The syncer's tapes come first: the learners' tapes are checked against its merges.
    syncer_tapes = [tape for tape in found.tapes if tape.header.role == "syncer"]
    if syncer_tapes:
        checks.begin(syncer_tapes[0].state)
    for tape in syncer_tapes:
        _play(tape, checks, report)

    # If the syncer's recording is incomplete, learners may rightly know of merges that it lacks.
    # That happens if the syncer was killed, so that its last tape wasn't closed.
    is_last_tape_closed = {tape.party: tape.ended for tape in syncer_tapes}
    unseen_fragments = sorted(set(range(settings.P)) - set(checks.versions))
    if unseen_fragments or found.damage or not all(is_last_tape_closed.values()):
        checks.has_gaps = True
    for tape in found.tapes:
        if tape.header.role == "learner":
            _play(tape, checks, report)

    if unseen_fragments:
        report.missing.append(f"the syncer's tapes don't have fragments {unseen_fragments}")
    merged_learners = {id.learner for id, _ in checks.merged_in}
    for name in sorted(merged_learners - set(report.parties)):
        report.missing.append(f"there is no tape for {name}")
    report.checks = _results(checks)
    report.ok = not checks.wrong
    return report


def _results(checks: Checks) -> list[CheckResult]:
    """One result for each rule: its first violation, or how often it was checked."""
    results = []
    for name, rule in ALL_RULES.items():
        texts = [text for broken_rule, text in checks.wrong if broken_rule == name]
        more = f" (and {len(texts) - 1} more)" if len(texts) > 1 else ""
        detail = f"{texts[0]}{more}" if texts else f"{checks.num_checked[name]} checked"
        results.append(CheckResult(name, ok=not texts, rule=rule, detail=detail))
    return results


def _play(tape: Tape, checks: Checks, report: VerifyReport) -> None:
    """Replay a tape, and check every entry."""

    def differs(text: str) -> None:
        # Another version of Atoll may rightly decide differently, so that is only a note.
        recorded_by = tape.header.atoll_version
        if recorded_by == __version__:
            checks.wrong.append((REPLAY, text))
        else:
            report.notes.append(
                f"Atoll {recorded_by} decided differently than {__version__}: {text}"
            )

    checks.settings = tape.header.settings  # K may change across a restart
    for entry, core in played(tape, differs):
        checks.num_checked[REPLAY] += 1
        checks.handle(tape.party, core, entry.event, entry.effects)
        if isinstance(core, LearnerCore):
            checks.num_checked[LEDGER] += 1
            checks.wrong += [(LEDGER, f"{tape.party}: {t}") for t in check_learner(core.state)]


Core = SyncerCore | LearnerCore
CORE_FAILS = (AssertionError, ValueError, LookupError, ArithmeticError, TypeError, AttributeError)
"""What a core may raise if an event doesn't fit its state."""


def played(tape: Tape, differs: Callable[[str], None]) -> Iterator[tuple[TapedEvent, Core | None]]:
    """Replay a tape, yielding each entry and the core that has just handled it. If a decision
    differs, call `differs`. From then on the core is None, because its state has diverged.
    """
    where = f"{tape.party}, {tape.path.name}"
    core: Core | None = None
    try:
        core = core_of(tape)
        for number, entry in enumerate(tape.entries()):
            if core is not None:
                wrong = _difference(core, entry)
                if wrong:
                    at = f"{where}, entry {number} at {entry.now_s:.3f} s, {entry.event}"
                    differs(f"{at}: {wrong}")
                    core = None
            yield entry, core
    except TapeError as error:
        differs(str(error))


def core_of(tape: Tape) -> Core:
    """The recorded core, in its state before the first event."""
    header, state = tape.header, tape.state
    if header.role == "learner":
        return LearnerCore.restore(header.settings, header.layout, state)
    if header.run is None:
        raise TapeError(f"{tape.path} has no run settings")
    return SyncerCore.restore(header.settings, header.run, state)


def _difference(core: Core, entry: TapedEvent) -> str:
    """How a replayed decision differs from the recorded one. Empty if it doesn't."""
    try:
        effects: list[Effect] = core.handle(entry.now_s, entry.event)
    except CORE_FAILS as error:
        return f"the replayed core fails: {type(error).__name__}: {error}"
    if effects == entry.effects:
        return ""
    for index, (was, now) in enumerate(zip(entry.effects, effects, strict=False)):
        if was != now:
            return f"effect {index} was {was}, but on replay it is {now}"
    return f"it had {len(entry.effects)} effects, but on replay it has {len(effects)}"
