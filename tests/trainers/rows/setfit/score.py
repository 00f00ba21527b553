"""Scores the encoder with SetFit's loss: texts of one class have a cosine of 1, and others of 0."""

import scoring
import torch
from labels import labelled
from sentence_transformers import SentenceTransformer


def losses_of(path):
    model = SentenceTransformer(str(path or "inputs/minilm"))
    rows = [labelled(row) for row in scoring.held_out_texts()]
    embeddings = model.encode([row["text"] for row in rows])
    labels = torch.tensor([row["label"] for row in rows])
    are_alike = (labels[:, None] == labels).float()
    return (model.similarity(embeddings, embeddings) - are_alike).square().mean(1)


scoring.main(losses_of)
