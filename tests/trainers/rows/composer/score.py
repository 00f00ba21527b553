"""Scores a checkpoint of Composer, or an export."""

import scoring
import torch
from transformers import AutoModelForCausalLM


def losses_of(path):
    model = AutoModelForCausalLM.from_pretrained("inputs/llama").float()
    holder = torch.nn.ModuleDict({"model": model})  # as Composer's HuggingFaceModel does
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        holder.load_state_dict(torch.load(path, weights_only=False)["state"]["model"])
    return scoring.answer_losses(lambda tokens: model(tokens).logits, "{}:\n")


scoring.main(losses_of)
