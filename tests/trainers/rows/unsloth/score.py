"""Scores an adapter, with Alpaca's prompt."""

import scoring

scoring.main(lambda path: scoring.peft_losses(path, scoring.ALPACA))
