"""The workload: which data each site trains on, at which learning rate, and for how long.

The syncer's core has two halves. The *method* (`core/method/`) runs rounds and merges. This package
knows about the user's *job*, which is the training as one machine would run it.

    who may join       joining.py, roles.py, datasets.py, batch_check.py, loop_conflicts.py
    who is expected    arrivals.py, absences.py, commands.py, seats.py
    who reads what     leases.py, reserves.py (whole batches); slices.py, reslicing.py,
                       slice_sizes.py (parts)
    plain loops        loops.py, and the files named loop_*.py
    what work counts   merges.py, setbacks.py
    non-IID data       iid_watch.py, iid.py, shares.py, share_weights.py, late_data.py
    learning rate      learning_rate.py
    what sites hear    orders.py
    when it is over    length.py, progress.py, ledger.py, amounts.py, tolerance.py, verdict.py
    what users see     changes.py, extent.py, share_status.py, site_totals.py

Start with `workload.py`, which answers the method's questions (`method/interface.py`) with these
modules. They share one state (`state.py`), which the log's records change (`records.py`,
`join_records.py`, `seat_records.py`).

These run at a site, and pick its samples: `dealing.py`, `slicer.py`, `stream_epoch.py`,
`epoch_ends.py`, `order.py` and `lease_reader.py`.
"""
