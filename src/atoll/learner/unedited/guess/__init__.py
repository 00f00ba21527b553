"""What Atoll guesses about a training that doesn't state its facts. A guess only fills in a `Job`.

    file          guesses                                      the user corrects it with
    model.py      which module an unedited loop trains         [job] model
    loop.py       its loader, accumulation and smallest slice  [job] rows, accumulation, least_rows
                  its length, from `script_loop.py`            [job] steps
    training.py   whether it learns by reinforcement           [job] training
    command.py    whether two commands name different data     [run] data

Only the hooks of `atoll run` import this package. Adapters may call `atoll.guess_training`.
"""
