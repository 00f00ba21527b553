"""Writes four files of queries. One machine reads them all, and each site two of them."""

import json
from pathlib import Path

FILE_SAMPLES = 1440
rows = [json.loads(line) for line in Path("inputs/train.jsonl").read_text().splitlines()]
queries = [
    {
        "query": row["instruction"],
        "pos": [row["output"]],
        "neg": [rows[number - back]["output"] for back in (1, 2, 3)],
    }
    for number, row in enumerate(rows)
]
for number, site in enumerate(["here", "here", "here-2", "here-2"]):
    part = queries[number * FILE_SAMPLES :][:FILE_SAMPLES]
    for folder in (Path("data/all"), Path("data", site)):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{number}.jsonl").write_text("\n".join(map(json.dumps, part)))
