"""The learner's state machine: what to copy, upload, download and install, and when.

Start with `core.py`, which follows one round from the learner's side.
"""
