"""What a learner does with tensors, in one process or divided among several.

Every value of the model belongs to exactly one process. That process keeps the published value in
host memory, encodes the training on top of it, and decodes the next version. The first process
talks to the syncer, and only passes encoded bytes on.

                   first process                       every process
    a cut          CutOperation ─────────────────────► copy the own values       training thread
                   put the tiles together ◄─────────── subtract and encode       background
    an install     hand out the encoded blocks ──────► decode into a buffer      background
                                                       add the buffer            training thread
                                                       update the shard          background

`division.py` says who has what. `shard.py` does the arithmetic, `model_access.py` what happens
between two steps, and `operations.py` runs both. `together.py` makes all processes do an operation
between the same two steps. A learner with one process takes the same path, with nobody to send to.
"""
