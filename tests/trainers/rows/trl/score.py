"""Scores a whole model of transformers."""

import scoring
from transformers import AutoModelForCausalLM


def losses_of(path):
    model = AutoModelForCausalLM.from_pretrained(path or "inputs/llama", dtype="float32")
    scoring.note_weights(model)
    return scoring.answer_losses(lambda tokens: model(tokens).logits, "{}:\n")


scoring.main(losses_of)
