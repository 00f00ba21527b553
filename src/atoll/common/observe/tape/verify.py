"""`atoll verify`: replays a run's tapes, and checks the rules in `checks.py`.

A tape records the events that a *core* (the state machine of the syncer or a learner) has handled.
The events go through the cores again, which have to make the same decisions (*effects*) as before.
Each *party* (the syncer, or a learner) records its own tapes. `Checks` sees every replayed event,
and collects the violations of all rules in `checks.wrong`, as pairs of a rule's name and a text.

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

# The names of the rules that are checked here. `RULES` has those of `Checks`.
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
    violations = [(WHOLE, text) for text in found.damage]
    settings = found.tapes[0].header.settings if found.tapes else ProtocolSettings()
    checks = Checks(settings, wrong=violations, num_checked=Counter({WHOLE: len(found.tapes)}))

    # The syncer's tapes come first: the learners' tapes are checked against its merges.
    syncer_tapes = [tape for tape in found.tapes if tape.header.role == "syncer"]
    if syncer_tapes:
        checks.begin(syncer_tapes[0].state)
    for tape in syncer_tapes:
        _check_tape(tape, checks, report)

    # If the syncer's recording is incomplete, learners may rightly know of merges that it lacks.
    all_fragments = set(range(settings.P))  # the model is split into P fragments
    unseen_fragments = sorted(all_fragments - checks.versions.keys())
    if unseen_fragments or found.damage or not _are_last_tapes_closed(syncer_tapes):
        checks.has_gaps = True
    for tape in found.tapes:
        if tape.header.role == "learner":
            _check_tape(tape, checks, report)

    if unseen_fragments:
        report.missing.append(f"the syncer's tapes don't have fragments {unseen_fragments}")
    merged_learners = {upload_id.learner for upload_id, _fragment in checks.merged_in}
    for name in sorted(merged_learners - set(report.parties)):
        report.missing.append(f"there is no tape for {name}")
    report.checks = _results(checks)
    report.ok = not checks.wrong
    return report


def _are_last_tapes_closed(tapes: list[Tape]) -> bool:
    """Whether each party has closed its last tape. A process that is killed doesn't."""
    last_tape_of = {tape.party: tape for tape in tapes}  # later tapes replace earlier ones
    return all(tape.ended for tape in last_tape_of.values())


def _results(checks: Checks) -> list[CheckResult]:
    """One result for each rule: its first violation, or how often it was checked."""
    results = []
    for name, rule in ALL_RULES.items():
        texts = [text for broken_rule, text in checks.wrong if broken_rule == name]
        more = f" (and {len(texts) - 1} more)" if len(texts) > 1 else ""
        detail = f"{texts[0]}{more}" if texts else f"{checks.num_checked[name]} checked"
        results.append(CheckResult(name, ok=not texts, rule=rule, detail=detail))
    return results


def _check_tape(tape: Tape, checks: Checks, report: VerifyReport) -> None:
    """Replay a tape, and check every entry."""

    def record_difference(text: str) -> None:
        # Another version of Atoll may rightly decide differently, so that is only a note.
        recorded_by = tape.header.atoll_version
        if recorded_by == __version__:
            checks.wrong.append((REPLAY, text))
        else:
            report.notes.append(
                f"Atoll {recorded_by} decided differently than {__version__}: {text}"
            )

    checks.settings = tape.header.settings  # the quorum K may change across a restart
    for entry, core in replay_tape(tape, record_difference):
        checks.num_checked[REPLAY] += 1
        checks.handle(tape.party, core, entry.event, entry.effects)
        if isinstance(core, LearnerCore):
            checks.num_checked[LEDGER] += 1
            for violation in check_learner(core.state):
                checks.wrong.append((LEDGER, f"{tape.party}: {violation}"))


Core = SyncerCore | LearnerCore
CORE_ERRORS = (AssertionError, ValueError, LookupError, ArithmeticError, TypeError, AttributeError)
"""What a core may raise if an event doesn't fit its state."""


def replay_tape(
    tape: Tape, on_difference: Callable[[str], None]
) -> Iterator[tuple[TapedEvent, Core | None]]:
    """Replay a tape, yielding each entry and the core that has just handled it. If a decision
    differs, call `on_difference`. From then on the core is None, because its state has diverged.
    """
    where = f"{tape.party}, {tape.path.name}"
    core: Core | None = None
    try:
        core = _restore_core(tape)
        for number, entry in enumerate(tape.entries()):
            if core is not None:
                difference = _replay_entry(core, entry)
                if difference:
                    at = f"{where}, entry {number} at {entry.now_s:.3f} s, {entry.event}"
                    on_difference(f"{at}: {difference}")
                    core = None
            yield entry, core
    except TapeError as error:
        on_difference(str(error))


def _restore_core(tape: Tape) -> Core:
    """The recorded core, in its state before the first event."""
    header, state = tape.header, tape.state
    if header.role == "learner":
        return LearnerCore.restore(header.settings, header.layout, state)
    if header.run is None:
        raise TapeError(f"{tape.path} has no run settings")
    return SyncerCore.restore(header.settings, header.run, state)


def _replay_entry(core: Core, entry: TapedEvent) -> str:
    """Let the core handle an entry, and say how its decision differs from the recorded one.
    Empty if it doesn't.
    """
    try:
        effects: list[Effect] = core.handle(entry.now_s, entry.event)
    except CORE_ERRORS as error:
        return f"the replayed core fails: {type(error).__name__}: {error}"
    if effects == entry.effects:
        return ""
    for index, (was, now) in enumerate(zip(entry.effects, effects, strict=False)):
        if was != now:
            return f"effect {index} was {was}, but on replay it is {now}"
    return f"it had {len(entry.effects)} effects, but on replay it has {len(effects)}"
