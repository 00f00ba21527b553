"""The method: rounds, quorum, timing and weights."""
