"""Writes the texts as Parquet files, and the tiny Llama's tokenizer in nanochat's format."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import tiktoken
import torch
from nanochat.tokenizer import SPECIAL_TOKENS, SPLIT_PATTERN, RustBPETokenizer

data = Path("base/base_data_climbmix")
data.mkdir(parents=True)
for number, name in enumerate(["train", "held_out"]):  # the last file is for validation
    rows = map(json.loads, Path(f"inputs/{name}.jsonl").read_text().splitlines())
    table = pa.table({"text": ["{instruction}:\n{output}".format(**row) for row in rows]})
    pq.write_table(table, data / f"shard_{number}.parquet", row_group_size=500)

vocabulary = json.loads(Path("inputs/llama/tokenizer.json").read_text())["model"]["vocab"]
size = len(vocabulary)
texts = {number: token.replace("Ġ", " ").replace("Ċ", "\n") for token, number in vocabulary.items()}
ranks = {text.encode(): number for number, text in texts.items() if text.isascii()}
special = {name: size + number for number, name in enumerate(SPECIAL_TOKENS)}
encoding = tiktoken.Encoding(
    "tiny", pat_str=SPLIT_PATTERN, mergeable_ranks=ranks, special_tokens=special
)
RustBPETokenizer(encoding, "<|bos|>").save("base/tokenizer")
lengths = [len(texts.get(number, "")) for number in range(encoding.n_vocab)]
torch.save(torch.tensor(lengths, dtype=torch.int32), "base/tokenizer/token_bytes.pt")
