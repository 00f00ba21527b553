"""Scores how well a name picks its own description among all held-out ones."""

import scoring
import torch
from sentence_transformers import SentenceTransformer


def losses_of(path):
    model, rows = SentenceTransformer(str(path or "inputs/minilm")), scoring.held_out_texts()
    names = model.encode([row["instruction"] for row in rows])
    descriptions = model.encode([row["output"] for row in rows])
    logits = 20 * model.similarity(names, descriptions)  # the scale of the training's loss
    return torch.nn.functional.cross_entropy(logits, torch.arange(len(rows)), reduction="none")


scoring.main(losses_of)
