"""The settings and files of a run on the user's machine: the run file and the run folder."""
