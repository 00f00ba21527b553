"""Scores an adapter, with the template `default`. ms-swift only saves checkpoints."""

import scoring

PROMPT = "You are a helpful assistant.\n\n### Human:\n{}\n\n### Assistant:\n"


def losses_of(path):
    if path is not None and not scoring.is_export(path):
        path = scoring.last_of(path.glob("checkpoint-*"))
    return scoring.peft_losses(path, PROMPT)


scoring.main(losses_of)
