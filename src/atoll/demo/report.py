"""Builds the final report of `atoll demo` and `atoll chaos`.

The metrics come from the syncer's history, and from the *tapes*: the recordings of every event and
decision of the syncer and the learners. A fault has *healed* once new work from its target has been
merged (`healing.py`).
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from atoll.common.observe.dashboard.past import Point, load_history
from atoll.common.observe.held_out import is_ruined
from atoll.common.observe.tape.verify import LEDGER, verify
from atoll.common.store.disk import write_whole
from atoll.demo.file import DemoFile
from atoll.launcher.config.run_folder import RunFolder

if TYPE_CHECKING:
    from atoll.demo.held_out_loss import PublishedLoss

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
    """When the fault began."""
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
    """The time of all learners together, divided by their number."""
    goodput: float
    """The share of the learners' time that went into steps that were merged, as on the dashboard.
    Downtime and dropped work reduce it."""
    participation: float
    """The share of the live learners that took part in an average merge."""
    faults: int
    healed: int
    loss_first: float
    """The merged model's first held-out loss. The next two are its lowest and its last."""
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
    """The bytes that the syncer has received from the learners."""
    bytes_down: int
    """The bytes that it has sent to them."""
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
    """The names of the checks of `atoll verify` that have failed."""
    fault_list: list[Fault] = field(default_factory=list)

    @property
    def is_good(self) -> bool:
        """Whether all checks passed, all faults healed, and the model didn't get worse."""
        has_passed = self.verified and self.ledger_balanced and self.healed == self.faults
        return has_passed and not self.is_ruined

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
    history = load_history(folder.blobs())
    status = history.status
    totals = history.points[-1] if history.points else Point(history.at)
    num_learners = file.local.learners
    tokens_trained = totals.trained
    learner_s = totals.asked_s  # the time of all learners together
    verdict = verify(folder.tapes)
    steps = tokens_trained // file.train.step_tokens
    gradient_bytes = BF16_BYTES * published.num_params
    return Report(
        run=file.syncer.name,
        run_dir=str(folder.root),
        seconds=round(learner_s / num_learners, 1),
        goodput=round(totals.merged_s / max(1e-9, learner_s), 4),
        participation=round(status.get("participation", 0.0), 4),
        faults=len(faults),
        healed=sum(fault.heal_s >= 0 for fault in faults),
        loss_first=round(published.first, 4),
        loss_best=round(published.best, 4),
        loss_last=round(published.last, 4),
        tokens_trained=tokens_trained,
        tokens_merged=totals.merged,
        merges=int(status.get("tally", {}).get("merges", 0)),
        ledger_balanced=LEDGER not in verdict.failed,
        verified=verdict.ok,
        bytes_up=totals.bytes_in,
        bytes_down=totals.bytes_out,
        bytes_data_parallel=2 * gradient_bytes * (num_learners - 1) * steps // num_learners,
        parameters=published.num_params,
        data=published.data,
        data_passes=int(status.get("data_pass", 0)),
        repeated_items=int(status.get("repeated_items", 0)),
        checks_failed=verdict.failed,
        fault_list=faults,
    )
