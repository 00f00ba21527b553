"""Makes a training command one site of a run, without changing it: `atoll run -- COMMAND`.

    atoll run             starts the command, restarts it, and stops it          `launcher/node/`
     └ trl sft            every Python process loads a hook at its start         `boot/`
        └ torchrun
           └ python       imports a trainer, which gets Atoll's callback         `hooks.py`
                          or steps an optimizer, and its job is guessed          `any_loop.py`
                          and the lines after its loop get the final model       `last_lines.py`
                          or trains without an optimizer, and is stopped         `no_optimizer.py`

The learner and the supervisor talk past the launchers between them (`common/protocol/site.py`). A
command either joins the run or is stopped: it never goes on training alone.
"""
