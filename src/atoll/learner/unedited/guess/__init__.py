"""Guesses the facts about a training (its `Job`) that an unedited script doesn't state.

    file          guesses                                      the user corrects it with
    model.py      which module an unedited loop trains         [job] model
    loop.py       its loader, accumulation and smallest slice  [job] rows, accumulation, least_rows
                  its length, from `script_loop.py`            [job] steps
    training.py   whether it is reinforcement learning         [job] training
    command.py    whether two commands name different data     [run] data
    share_line.py where it could call `atoll.share`

Only `atoll run` and `atoll up` use these guesses. Adapters may call `atoll.guess_training`.
"""
