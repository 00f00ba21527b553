"""What runs on each machine of a run: one supervisor, which keeps one command going.

The command is the syncer (`syncer_job.py`) or a site's trainer (`site_job.py`). The supervisor
restarts it by one rule (`restarts.py`), and writes down how it is doing (`state.py`).

Under `atoll up`, a script (`part.py`) sets the machine up and starts the supervisor. At a site it
also keeps a tunnel to the syncer open (`keeper.py`). `atoll run` starts the supervisor directly.
"""
