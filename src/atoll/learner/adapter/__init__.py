"""The API that adapters for trainers are written with. `attach` and unedited loops use it too.

    site.py            a `Site` gets the job's assignment, joins, and reports the steps
    attach.py          does that for a hand-written loop, through hooks on its model and optimizer
    forwards.py        the hooks on the optimizer's steps and the model's forward passes
    inputs.py          observes the batches that the model receives
    division_check.py  warns if a batch that should be divided isn't
    final_model.py     fetches the final model for a loop that ends before the run
    own_files.py       gives each site its own output directory

Nothing here guesses. `core/job.py` has `Job`, `Assignment`, and the function between them.
"""
