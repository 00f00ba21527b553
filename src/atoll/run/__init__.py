"""Manages runs on this machine: the run file, run folder, processes and final report."""
