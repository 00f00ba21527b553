"""`atoll.simulate`: real training and real merges in one process, with simulated time and links.

`run.py` has the entry point, and `task.py` and `site.py` have its arguments. `tensors.py` connects
the simulator to each site's model (`site_process.py`) and to the syncer's (`shared_model.py`).
`loops.py` chooses the batches, and `merger.py` computes the merges.
"""
