"""Scores a checkpoint of torchtitan, or an export, in windows as long as the training's."""

import numpy as np
import scoring
import torch
from tiny import tiny
from torch.distributed import checkpoint


def losses_of(path):
    model = tiny().model.build().eval()
    model.init_weights(buffer_device=torch.device("cpu"))
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        weights = model.state_dict()
        checkpoint.load(weights, checkpoint_id=path)
        model.load_state_dict(weights)
    scoring.note_weights(model)
    tokens = torch.tensor(np.fromfile("inputs/tokens/val.bin", np.uint16).astype(int))
    positions = torch.arange(32)
    attention = model._get_attention_metadata(positions=positions)
    losses = []
    for window in tokens.unfold(0, 33, 33):
        logits = model(window[:-1], positions, attention)
        losses.append(torch.nn.functional.cross_entropy(logits, window[1:]))
    return torch.stack(losses)


scoring.main(losses_of)
