"""One machine of a run, or its store, lies, while the user runs real commands on two laptops.

    PYTHONPATH=tests python -m hostile --cases 5000

`lies.py` draws the lies, `machines.py` plays the machines behind `ssh`, and `oracle.py` watches the
laptop's processes, sockets and files. `play.py` puts them together. It patches the clock and
`subprocess` for good, so it needs a process of its own.
"""
