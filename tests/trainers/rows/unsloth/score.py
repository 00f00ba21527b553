"""Scores an adapter. unsloth uses the form of Alpaca's prompt that has an input."""

import scoring

PROMPT = scoring.ALPACA.replace(
    "task.", "task, paired with an input that provides further context."
)
PROMPT = PROMPT.replace("### Response", "### Input:\n\n\n### Response")

scoring.main(lambda path: scoring.peft_losses(path, PROMPT))
