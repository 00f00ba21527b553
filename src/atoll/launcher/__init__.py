"""`atoll up` and `atoll down`: start a whole run from one machine, and end it.

`up.py` turns a run file into parts (`parts.py`), and has an engine start each at its place
(`engines/`). From there on, `atoll.launcher.node` keeps them running. `down.py` undoes all that,
and brings the results home.
"""
