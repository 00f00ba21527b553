"""A learner's decisions. `core.py` follows one round from its side."""
