"""Tapes: recordings of every event that a run's cores received, and every decision they made.

A *core* is the state machine of the syncer or of a learner (`atoll.core`). It takes events, and
returns its decisions as *effects*. `atoll verify` replays the tapes, and checks that the same
events lead to the same effects.

    format.py          the file format
    record.py          writes a tape
    read.py            reads tapes, and finds damage
    verify.py          replays tapes
    checks.py          the invariants of a run, which the simulator also checks
    learner_checks.py  the same for one learner's state
"""
