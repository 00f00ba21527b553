"""The one way into a run for a training that states its `Job`: adapters, `attach`, unedited loops.

    site.py            a `Site` gets the job's assignment, joins, and reports the steps
    attach.py          the same for a loop, through hooks on its model and optimizer
    loaders.py         the facts about a DataLoader
    draws.py           the one hook into loaders,
    passes.py          which draws the same order at all sites from any sampler,
    dealing.py         and gives this site its share of the batches
    epochs.py          ends a trainer's epoch with the run's
    streams.py         the same for a stream
    inputs.py          what the model has really received,
    division_check.py  and whether that is a divided batch
    library.py         checks that a library still has the names that an adapter needs

Nothing here guesses. `core/job.py` has the two types, and the function between them.
"""
