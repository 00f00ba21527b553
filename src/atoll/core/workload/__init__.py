"""The user's job: which data each site trains on, at which learning rate, and for how long.

    who may join      joining.py, datasets.py (is it the same data?), batch_check.py (same batches?)
    who is expected   absences.py, seats.py
    who reads what    leases.py (batches), slices.py (parts of batches), loops.py (plain loops)
    what work counts  merges.py, shares.py (non-IID data), iid.py (detects that)
    learning rate     learning_rate.py
    when it is over   length.py (what is due), progress.py, ledger.py (the count), verdict.py
    for people        changes.py, extent.py

`workload.py` answers the method's questions (`method/interface.py`) with these modules. They share
one state (`state.py`), which the log's records change (`records.py`).

`dealing.py`, `order.py` and `lease_reader.py` run at a site, and pick its samples.
"""
