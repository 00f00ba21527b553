"""Scores how well a name picks its own description among all held-out ones."""

import scoring
import torch
from transformers import AutoModel, AutoTokenizer


def losses_of(path):
    folder = path.parent if path is not None and path.is_file() else path
    model, rows = AutoModel.from_pretrained(folder or "inputs/minilm"), scoring.held_out_texts()
    tokenizer = AutoTokenizer.from_pretrained("inputs/minilm")

    def embed(key):
        texts = [row[key] for row in rows]
        batch = tokenizer(texts, padding=True, truncation=True, return_tensors="pt")
        states = model(**batch).last_hidden_state * batch["attention_mask"][..., None]
        return torch.nn.functional.normalize(states.sum(1))

    logits = 20 * embed("instruction") @ embed("output").T
    return torch.nn.functional.cross_entropy(logits, torch.arange(len(rows)), reduction="none")


scoring.main(losses_of)
