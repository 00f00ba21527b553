"""The syncer's side of Decoupled DiLoCo: rounds, quorum, timing and weights.

    rounds.py    calls and merges       with schedule.py (what is due), quorum.py (who is awaited),
                                        admission.py (what may be merged), weights.py (its weight)
    timing.py    how long a round is    with intervals.py and sync_interval.py (what the links need)
    members.py   who takes part         with roster.py (who is live, busy or away), guests.py (whose
                                        claims are trusted), stalls.py (sites that hang)
    reports.py   what learners say      with unmerged.py (their work that isn't merged yet)
    news.py      what learners are told
    phases.py    from start to end      with ending.py (the last work)
    state.py     what they all share    with journal.py (decisions on disk)

The method knows nothing about datasets, epochs or learning rates. It asks the workload about those,
through `interface.py`.
"""
