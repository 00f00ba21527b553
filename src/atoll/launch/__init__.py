"""`atoll run -- COMMAND`: makes a training command one site of a run, without changing it.

    atoll run             starts the command, restarts it, and stops it       `supervisor.py`
     └ trl sft            every Python process loads a hook at its start      `boot/`
        └ torchrun
           └ python       imports a trainer, which gets Atoll's callback      `hooks.py`
                          or steps an optimizer, which is found with its model   `any_loop.py`

The learner and the supervisor talk past the launchers between them (`access/site.py`). A command
either joins the run or is stopped: it never goes on training alone.
"""
