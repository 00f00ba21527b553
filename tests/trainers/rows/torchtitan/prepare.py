"""Writes plain texts, as in the dataset of torchtitan's example."""

import json
from pathlib import Path

with Path("texts.jsonl").open("w") as file:
    for line in Path("inputs/train.jsonl").read_text().splitlines():
        row = json.loads(line)
        print(json.dumps({"text": f"{row['instruction']}:\n{row['output']}"}), file=file)
