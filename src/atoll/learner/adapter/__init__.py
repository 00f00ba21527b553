"""The API for writing an adapter for a trainer. `attach` and unedited loops use it too.

    site.py            `Site`: gets the job's assignment, joins, and reports the steps
    job_defaults.py    checks the job, and completes it
    attach.py          drives a `Site` for a hand-written loop, with torch hooks
    forwards.py        the hooks on the optimizer's steps and the model's forward passes
    inputs.py          counts and checksums the batches that the model receives
    division_check.py  warns if a batch that should be divided isn't
    final_model.py     fetches the final model for a loop that ends before the run
    own_files.py       gives each site its own output directory
    hub_pushes.py      lets only the first site push to a model hub
    output_remarks.py  collects what those two have to tell the user
    written_files.py   warns if two sites write the same file
    claims.py          records which site was the first to use a path
    command_advice.py  suggests placeholders, such as `{batch:8}`, for the user's command

The caller states the facts about its training as a `Job`; only `unedited/` guesses them.
`core/job.py` defines `Job`, `Assignment`, and `assign`, which computes one from the other.
"""
