"""The one way into a run for a training that states its `Job`: adapters, `attach`, unedited loops.

    site.py            a `Site` gets the job's assignment, joins, and reports the steps
    attach.py          the same for a loop, through hooks on its model and optimizer
    loaders.py         the facts about a DataLoader
    shared_rows.py     how a loader reads its share: by leases,
    shared_stream.py   by every M-th row of a stream,
    slices.py          or by a slice of every batch
    library.py         checks that a library still has the names that an adapter needs

Nothing here guesses. `core/job.py` has the two types, and the function between them.
"""
