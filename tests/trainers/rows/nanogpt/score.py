"""Scores a checkpoint of nanoGPT, or an export."""

import numpy as np
import scoring
import torch
from model import GPT, GPTConfig

SIZES = {"vocab_size": 1024, "block_size": 32, "n_layer": 2, "n_head": 4, "n_embd": 64}


def losses_of(path):
    model = GPT(GPTConfig(**SIZES, bias=False)).eval()
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        weights = torch.load(path)["model"].items()  # with a prefix, if the model was compiled
        model.load_state_dict({name.removeprefix("_orig_mod."): value for name, value in weights})
    tokens = torch.tensor(np.fromfile("inputs/tokens/val.bin", np.uint16).astype(int))
    windows = tokens.unfold(0, 33, 33)[:, None]
    return torch.stack([model(window[:, :-1], window[:, 1:])[1] for window in windows])


scoring.main(losses_of)
