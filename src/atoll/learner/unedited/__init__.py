"""Turns an unedited training command into one site of a run: `atoll run -- COMMAND`.

    atoll run             the supervisor: starts, restarts and stops the command  `launcher/node/`
     └ trl sft            every Python process loads an import hook at startup    `boot/`
        └ torchrun
           └ python       the training process

What happens in the training process depends on the script:

    it uses a known trainer      the trainer gets Atoll's callback               `hooks.py`
    it has its own loop          it joins at the first optimizer step,           `any_loop.py`
                                 with a job that Atoll guesses,                  `guess/`
                                 and the code after the loop gets the result     `last_lines.py`
    it has no torch optimizer    it is stopped with an explanation               `no_optimizer.py`

The training process and the supervisor communicate through environment variables and a file, so any
launchers may lie between them (`common/protocol/site.py`). A command either joins the run or is
stopped: it never goes on training alone.
"""
