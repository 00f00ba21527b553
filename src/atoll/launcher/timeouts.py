"""How often the launcher's commands poll the syncer, and how long they wait for it."""

POLL_S = 0.25
"""The pause between two polls of the syncer."""
ANSWER_S = 60.0
"""How long a syncer that is up on its own machine may take to answer the user's machine."""
START_S = 3600.0
"""How long a syncer may take to get its machine, run its setup and load the run."""
