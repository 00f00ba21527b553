"""`atoll.simulate`: real training and real merges in one process, with simulated time and links.

`run.py` has the entry point, and `task.py` and `site.py` have its arguments. `tensors.py` connects
the sites' models to the simulated cores, using `loops.py` for the batches and `merger.py` for the
merges.
"""
