"""Runs Atoll's real cores in virtual time, on a simulated network."""
