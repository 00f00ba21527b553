"""The code that runs on each node (machine) of a run: a supervisor that keeps one program running.

The program is the syncer (`syncer_program.py`) or a site's training command (`site_program.py`).
The supervisor restarts both by the same rule (`restarts.py`), and reports their state in a file
(`state.py`).

Under `atoll up`, the script `start.sh` sets up the node and starts the supervisor
(`start_files.py`). At a site, the node also keeps a tunnel to the syncer open (`keeper.py`).
`atoll run` starts a supervisor directly.
"""
