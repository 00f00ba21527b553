"""Scores an adapter in litgpt's own model."""

import scoring
import torch
from litgpt.lora import GPT, Config

LORA = {"lora_r": 8, "lora_alpha": 16, "lora_query": True, "lora_value": True}


def losses_of(path):
    model = GPT(Config.from_file("llama/model_config.yaml", **LORA)).eval()
    model.load_state_dict(torch.load("llama/lit_model.pth"), strict=False)
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        adapter = torch.load(path / "lit_model.pth.lora")["model"]
        assert not model.load_state_dict(adapter, strict=False).unexpected_keys
    return scoring.answer_losses(model, scoring.ALPACA)


scoring.main(losses_of)
