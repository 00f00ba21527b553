"""Reads and writes the model's tensors for a learner, which may be one process or several.

A learner does two operations on the model, one fragment (a group of its tensors) at a time. A *cut*
copies the fragment, and encodes what training has changed as a pseudo-gradient. An *install*
applies a newly merged version of the fragment. Both touch the model only at a *boundary*, the
moment between two optimizer steps.

Every value of the model is owned by exactly one process. The owner keeps the last published
(merged) value in host memory, encodes the change since then, and decodes the next version. Only the
first process (rank 0) talks to the syncer, and it only forwards encoded bytes.

                first process                     every process
    cut         order the cut ──────────────────► copy the owned values     training thread
                assemble the encoded tiles ◄───── subtract and encode       background
    install     send out the encoded blocks ────► decode into a buffer      background
                                                  add the buffer            training thread
                                                  update the shard          background

Start with `operations.py`, which runs these stages in the right threads. Each process lists its
pieces of the tensors (`split_model.py`), and `division.py` decides who owns which values.
`shard.py` does the arithmetic, and `model_access.py` the work at a boundary.
`together.py` makes all processes do an operation at the same boundary. A learner with one process
uses the same code, with `one_process.py` in place of `together.py`.
"""
