"""Does one epoch read each sample once? Real trainers at fast and slow sites, with `atoll up`.

    python studies/same_config/epochs.py [--write]

The sites run `count_rows.py`. The exit code is 1 if a run misses more than 5% of the samples. It
needs the extras `hf` and `lightning`, and takes about five minutes.
"""

from __future__ import annotations

import math
import shutil
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import tomli_w

from harness import call, parser_of, write_results

NUM_ROWS, MOST_MISSED = 3200, 0.05
ONE, TWO = "python", "torchrun --nproc-per-node 2"
CASES = {
    "Trainer, speeds 4 : 2 : 1": ("transformers", [(ONE, 0.1, 0), (ONE, 0.2, 2), (ONE, 0.4, 0)]),
    "Trainer, two processes each": ("transformers", [(TWO, 0.15, 0), (TWO, 0.3, 0)]),
    "Lightning, speeds 4 : 2 : 1": ("lightning", [(ONE, 0.1, 0), (ONE, 0.2, 2), (ONE, 0.4, 0)]),
    "Lightning, two processes each": ("lightning", [(TWO, 0.15, 0), (TWO, 0.3, 0)]),
}
"""The trainer, and each site's launcher, seconds per batch, and workers of its DataLoader."""


def rows_read(trainer: str, sites: list[tuple[str, float, int]], work: Path) -> list[list[str]]:
    """Do a run. Returns the samples that each site has trained on."""
    shutil.copy(Path(__file__).with_name("count_rows.py"), work)
    tables, files = [], []
    for number, (launcher, batch_s, workers) in enumerate(sites):
        options = f"--trainer {trainer} --rows {NUM_ROWS} --batch_s {batch_s} --workers {workers}"
        files.append(work.parent / f"{number}.rows")
        site = {"name": f"s{number}", "on": "here", "env": {"ROWS_FILE": str(files[-1])}}
        site["command"] = f"{launcher} count_rows.py {options}"
        tables.append(site)
    (work / "rows.toml").write_text(tomli_w.dumps({"run": {"run": "rows"}, "site": tables}))
    try:
        call("atoll up rows.toml", work)
    finally:
        call("atoll down rows --discard", work)
    return [file.read_text().split() for file in files]


def main() -> int:
    arguments = parser_of(__doc__).parse_args()
    results: dict[str, dict[str, Any]] = {}
    for name, (trainer, sites) in CASES.items():
        with tempfile.TemporaryDirectory(prefix="atoll-rows-") as folder:
            (work := Path(folder, "work")).mkdir()
            by_site = rows_read(trainer, sites, work)
        counts = Counter(row for rows in by_site for row in rows)
        results[name] = {
            "rows by site": [len(rows) for rows in by_site],
            "missed": round(1 - len(counts) / NUM_ROWS, 3),
            "read twice": round(sum(count > 1 for count in counts.values()) / NUM_ROWS, 3),
            # Calculated, for sites that read as many samples, but shuffle by themselves.
            "missed alone": round(math.prod(1 - len(rows) / NUM_ROWS for rows in by_site), 3),
        }
        print(f"{name}: {results[name]}", flush=True)
    if arguments.write:
        write_results("same_config_epochs", results)
    return int(any(each["missed"] > MOST_MISSED for each in results.values()))


if __name__ == "__main__":
    sys.exit(main())
