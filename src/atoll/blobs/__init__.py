"""Stores for the files of a run: a folder, a bucket, or anything else with four simple methods.

    create   write a new file, completely or not at all. False if its name is taken
    get      read a file, if it exists
    names    list the files in a folder, in order
    delete   delete files

A run never overwrites a file, and needs no locks and no clocks. So all of this works with a folder
(`folder.py`), a bucket (`bucket.py`), or a dictionary in tests.

Everything depends on `create`: if several processes create the same name at the same time, exactly
one of them gets True. Some network file systems promise this, but don't deliver, so `places.py`
checks it before a run uses a store.
"""
