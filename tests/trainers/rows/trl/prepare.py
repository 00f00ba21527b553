"""Writes conversations, as in the dataset of trl's example."""

import json
from pathlib import Path

Path("chats").mkdir()
with Path("chats/train.jsonl").open("w") as file:
    for line in Path("inputs/train.jsonl").read_text().splitlines()[:2880]:
        row = json.loads(line)
        asked = {"role": "user", "content": row["instruction"]}
        answer = {"role": "assistant", "content": row["output"]}
        print(json.dumps({"messages": [asked, answer]}), file=file)
