"""Writes the texts' tokens in MosaicML's format."""

import json
from pathlib import Path

import numpy as np
from streaming import MDSWriter
from tokenizers import Tokenizer

tokenizer = Tokenizer.from_file("inputs/llama/tokenizer.json")
tokenizer.enable_truncation(48)
tokenizer.enable_padding(length=48)
with MDSWriter(out="mds", columns={"tokens": "ndarray:int64"}, size_limit=200_000) as writer:
    for line in Path("inputs/train.jsonl").read_text().splitlines()[:5760]:
        text = "{instruction}:\n{output}</s>".format(**json.loads(line))
        writer.write({"tokens": np.array(tokenizer.encode(text).ids)})
