"""Builds the final report of `atoll demo` and `atoll chaos`.

The metrics come from the syncer's history, and from the *tapes*: the recordings of every event and
decision of the syncer and the learners. A fault has *healed* once new work from its target has been
merged.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from atoll.common.observe.dashboard.past import Point, load_history
from atoll.common.observe.held_out import is_ruined
from atoll.common.observe.tape.read import Tapes
from atoll.common.observe.tape.verify import LEDGER, verify
from atoll.common.store.disk import write_whole
from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core import messages as msg
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.demo.file import DemoFile
from atoll.launcher.config.run_folder import RunFolder

if TYPE_CHECKING:
    from atoll.demo.held_out_loss import PublishedLoss

SYNCER = "syncer"
KILL = "kill"
"""A kill only counts as healed once work from the restarted process is merged."""
BF16_BYTES = 2


@dataclass(slots=True)
class Fault:
    """A fault injected into a learner or the syncer. Times are in seconds since the run's processes
    were started (-1: never).
    """

    who: str
    kind: str
    at_s: float = -1.0
    over_s: float = -1.0
    """When the fault ended."""
    heal_s: float = -1.0
    """How long after `at_s` new work was merged. Work counts as new if it arrived after the fault
    ended. After a learner is killed, the work has to come from the restarted process."""


@dataclass(slots=True)
class Report:
    """A run's results. They are saved in report.json and printed as the last line of `--json`."""

    run: str
    run_dir: str
    seconds: float
    goodput: float
    """The share of the learners' time that went into steps that were merged, as on the dashboard.
    Downtime and dropped work reduce it."""
    participation: float
    """The share of the live learners that took part in an average merge."""
    faults: int
    healed: int
    loss_first: float
    loss_best: float
    loss_last: float
    tokens_trained: int
    tokens_merged: int
    merges: int
    ledger_balanced: bool
    """Whether the tapes pass the ledger check, which accounts for the tokens that were trained."""
    verified: bool
    """Whether the tapes pass all checks of `atoll verify`."""
    bytes_up: int
    bytes_down: int
    bytes_data_parallel: int
    """The traffic that averaging bf16 gradients after every step would cause: each of M learners
    would send and receive 2 (M - 1) / M times the size of the gradient."""
    parameters: int
    data: str
    """A description of the training data."""
    data_passes: int = 0
    """The run's epoch counter at its end."""
    repeated_items: int = 0
    """The samples in leased blocks that were handed out again after a site had begun them."""
    checks_failed: list[str] = field(default_factory=list)
    fault_list: list[Fault] = field(default_factory=list)

    @property
    def is_good(self) -> bool:
        """Whether all checks passed, all faults healed, and the model didn't get worse."""
        is_whole = self.verified and self.ledger_balanced and self.healed == self.faults
        return is_whole and not self.is_ruined

    @property
    def is_ruined(self) -> bool:
        """Whether the model got worse during the run."""
        return is_ruined(self.loss_last, self.loss_best)

    def write(self, path: Path) -> None:
        """Write the report as JSON."""
        write_whole(path, json.dumps(asdict(self), indent=2) + "\n")

    @staticmethod
    def read(path: Path) -> Report:
        """Read a report from its file."""
        return msgspec.convert(json.loads(path.read_bytes()), Report)  # a loss may be NaN


def build_report(
    folder: RunFolder, file: DemoFile, published: PublishedLoss, faults: list[Fault]
) -> Report:
    """Collect all metrics, and verify the tapes."""
    past = load_history(folder.blobs())
    status = past.status
    last = past.points[-1] if past.points else Point(past.at)  # has the run's totals
    learners = file.local.learners
    trained = last.trained
    learner_s = last.asked_s  # the time of all learners together
    verdict = verify(folder.tapes)
    steps = trained // file.train.step_tokens
    gradient_bytes = BF16_BYTES * published.num_params
    return Report(
        run=file.syncer.name,
        run_dir=str(folder.root),
        seconds=round(learner_s / learners, 1),
        goodput=round(last.merged_s / max(1e-9, learner_s), 4),
        participation=round(status.get("participation", 0.0), 4),
        faults=len(faults),
        healed=sum(fault.heal_s >= 0 for fault in faults),
        loss_first=round(published.first, 4),
        loss_best=round(published.best, 4),
        loss_last=round(published.last, 4),
        tokens_trained=trained,
        tokens_merged=last.merged,
        merges=int(status.get("tally", {}).get("merges", 0)),
        ledger_balanced=LEDGER not in verdict.failed,
        verified=verdict.ok,
        bytes_up=last.bytes_in,
        bytes_down=last.bytes_out,
        bytes_data_parallel=2 * gradient_bytes * (learners - 1) * steps // learners,
        parameters=published.num_params,
        data=published.data,
        data_passes=int(status.get("data_pass", 0)),
        repeated_items=int(status.get("repeated_items", 0)),
        checks_failed=verdict.failed,
        fault_list=faults,
    )


class _OpenFault(NamedTuple):
    """A fault that has begun, but hasn't healed yet."""

    fault: Fault
    incarnation: int
    """The target's incarnation when the fault began. This number rises when a learner restarts."""


def _is_new_work(work: PseudoGradient, arrived_s: float, open_fault: _OpenFault) -> bool:
    """Whether merging this pseudo-gradient, after a fault has ended, shows that it has healed."""
    fault = open_fault.fault
    if fault.who not in (work.id.learner, SYNCER):
        return False
    if fault.kind == KILL:  # work from before the kill may still be merged, and proves nothing
        return work.id.incarnation > open_fault.incarnation
    if fault.who == SYNCER:  # any merge shows that the syncer works again
        return True
    return arrived_s >= fault.over_s


def heal(faults: Sequence[Fault], tapes: Tapes, began_s: float) -> None:
    """Set `heal_s` for each fault that has healed, by reading the syncer's tapes in order.

    `began_s` is the monotonic time at which the run's processes were started.
    """
    coming = [fault for fault in faults if fault.at_s >= 0]
    coming.sort(key=lambda fault: -fault.at_s)  # the next one is last
    unhealed: list[_OpenFault] = []
    incarnations: dict[str, int] = {}  # by learner
    arrived_s: dict[tuple[PseudoGradientId, int], float] = {}  # by ID and fragment
    # Only the decision to merge (`fx.Merge`) lists the work. `ev.Merged` says later that it's done.
    decided: dict[tuple[int, int], fx.Merge] = {}  # by fragment and version

    def note_merge(merge: fx.Merge, at_s: float) -> None:
        works = [term.pseudo_gradient for term in merge.terms]
        for open_fault in list(unhealed):
            fault = open_fault.fault
            if fault.over_s <= at_s and any(
                _is_new_work(work, arrived_s.get((work.id, work.fragment), -1.0), open_fault)
                for work in works
            ):
                fault.heal_s = round(at_s - fault.at_s, 2)
                unhealed.remove(open_fault)

    for clock_s, entry in tapes.of_syncer():
        at_s = clock_s - began_s
        while coming and coming[-1].at_s <= at_s:
            fault = coming.pop()
            unhealed.append(_OpenFault(fault, incarnations.get(fault.who, 0)))
        event = entry.event
        if isinstance(event, msg.LearnerReport):
            incarnations[event.learner] = event.incarnation
        elif isinstance(event, ev.UploadArrived):
            arrived_s[event.pseudo_gradient.id, event.pseudo_gradient.fragment] = at_s
        elif isinstance(event, ev.Merged) and (event.fragment, event.version) in decided:
            note_merge(decided.pop((event.fragment, event.version)), at_s)
        for effect in entry.effects:
            if isinstance(effect, fx.Merge):
                decided[effect.fragment, effect.version] = effect
