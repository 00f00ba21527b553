"""Does each precaution in `core/workload/shares.py` earn its place? For docs/decisions/data.md.

    python studies/own_data/hedges.py [--write]

Each is switched off in the cases that it was made for. It takes about two minutes on one core.
"""

from __future__ import annotations

import sys
from functools import partial
from pathlib import Path
from unittest.mock import patch

from atoll.core.workload.state import WorkloadState

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import torch

from atoll.core.settings import RunSettings
from atoll.core.states import BUSY, LIVE
from atoll.core.workload import late_data, shares
from atoll.core.workload.state import TrustedSite
from harness import parser_of, write_results
from own_data.cases import Case
from own_data.classes import DIES, NUM_SEEDS, Row, Split, together
from own_data.tasks import Classifier, Mlp

ROWS: tuple[tuple[str, type[Classifier], tuple[int, ...], Case, int, str], ...] = (
    ("extra", Classifier, (4, 4), "late", 400, "own"),
    ("extra", Mlp, (5, 5), "late", 400, "own"),
    ("is_half_reached", Classifier, (4, 4), "later", 100, "auto"),
)
"""The precaution to switch off, the task, each site's classes, the case, the run's length, and its
setting `data`. A run only grows for a late site whose data is declared."""
FUNCTIONS = {"extra": "extra_length", "is_half_reached": "is_second_half_reserved"}
"""The function in `late_data.py` for each precaution, by its name in the saved results."""


def holding_the_model(kind: type[Classifier], num_classes: tuple[int, ...]) -> dict[str, list[int]]:
    """The accuracy if a site dies half-way. Without the hold, it loses its share."""
    task, row = kind(), Row(kind, num_classes, DIES)
    split = Split(kind.name, len(num_classes), False, "equal", num_classes)
    sharing = shares.sites_with_shares

    def sharing_if_here(state: WorkloadState, run: RunSettings) -> dict[str, TrustedSite]:
        here = (*state.view.roster.names(LIVE), *state.view.roster.names(BUSY))
        return {name: site for name, site in sharing(state, run).items() if name in here}

    def scores() -> list[int]:
        return [round(together(task, row, split, seed)["all"]) for seed in range(NUM_SEEDS)]

    usual = scores()
    with patch.object(shares, "sites_with_shares", sharing_if_here):
        return {"with": usual, "without": scores()}


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    torch.set_num_threads(1)
    results = {}
    for precaution, kind, num_classes, case, num_steps, data in ROWS:
        task, split = kind(), Split(kind.name, len(num_classes), False, case, num_classes)
        task.budget_steps = num_steps
        runs = [partial(split.run, task, seed, run={"data": data}) for seed in range(NUM_SEEDS)]
        usual = [round(run().curve.score) for run in runs]
        with patch.object(late_data, FUNCTIONS[precaution], return_value=0):
            without = [round(run().curve.score) for run in runs]
        name = f"{precaution}: {task.name}, {case}, {num_steps} steps"
        results[name] = {"with": usual, "without": without}
        print(f"{name}: {results[name]}", flush=True)
    for kind, num_classes in ((Classifier, (4, 4)), (Mlp, (5, 5))):
        name = f"the hold: {kind.name}, {DIES}"
        results[name] = holding_the_model(kind, num_classes)
        print(f"{name}: {results[name]}", flush=True)
    if arguments.write:
        write_results("own_data_hedges", results)


if __name__ == "__main__":
    main()
