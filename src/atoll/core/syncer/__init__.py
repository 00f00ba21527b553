"""The syncer's core: a state machine that makes all of the syncer's decisions, without any I/O.

    core.py             `SyncerCore`, which dispatches events. It walks through a round: start there
    state.py            the core's whole state, as stored in a snapshot
    status.py           the run's status, for display
    progress_status.py  how far the run has come, for that status
    waiting.py          why nothing is merged at the moment, for that status
    causes.py           why a run is degraded, for display

The rules themselves are in `core/method/` (rounds and merges) and `core/workload/` (the user's
job).
"""
