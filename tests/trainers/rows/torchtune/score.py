"""Scores an adapter in torchtune's own model."""

import scoring
import tiny
import torch
from safetensors.torch import load_file
from torchtune.models.convert_weights import hf_to_tune

LORA = {"apply_lora_to_mlp": True, "lora_rank": 64, "lora_alpha": 128}


def losses_of(path):
    model = tiny.model(lora_attn_modules=["q_proj", "v_proj", "output_proj"], **LORA).eval()
    base = hf_to_tune(load_file("inputs/llama/model.safetensors"), 4, 4, 64)
    model.load_state_dict(base, strict=False)
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        adapter = torch.load(path / "adapter_model.pt")
        assert not model.load_state_dict(adapter, strict=False).unexpected_keys
    return scoring.answer_losses(model, scoring.ALPACA)


scoring.main(losses_of)
