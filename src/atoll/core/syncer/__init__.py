"""The syncer's decisions. `core.py` follows one round, and names the other files."""
