"""How people and programs see a run: its status, health and metrics, its page, and its tapes."""
