"""Starts runs. `atoll up` starts a whole one, and `atoll run` one site of it.

`up.py` turns a run file into parts (`parts.py`), and has an engine start each at its place
(`engines/`). On every node a script (`part.py`) then starts one supervisor, for the syncer
(`syncer_job.py`) or for a site with its tunnel (`keeper.py`). `down.py` undoes all that, and
brings the results home.

`atoll run -- COMMAND` makes a training command one site of a run, without changing it:

    atoll run             starts the command, restarts it, and stops it       `supervisor.py`
     └ trl sft            every Python process loads a hook at its start      `boot/`
        └ torchrun
           └ python       imports a trainer, which gets Atoll's callback      `hooks.py`
                          or steps an optimizer, which is found with its model   `any_loop.py`
                          and with its loop, whose end gets the final model   `last_lines.py`

The learner and the supervisor talk past the launchers between them (`control/access/site.py`). A
command either joins the run or is stopped: it never goes on training alone.
"""
