"""A run's settings and files on the user's machine.

The *run file* is the TOML file with a run's settings: `run_file.py`, `sites.py` and `plan_file.py`
read it, and `template.py` writes a new one. The *run folder* (`run_folder.py`) holds the run's
keys, logs and state: `lookup.py` finds it, and `resume.py` and `syncer_options.py` read it for a
start. `ports.py` and `new_folder.py` help to create a run.
"""
