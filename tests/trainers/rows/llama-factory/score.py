"""Scores an adapter, with the template `default`."""

import scoring

scoring.main(lambda path: scoring.peft_losses(path, "Human: {}</s>\nAssistant:"))
