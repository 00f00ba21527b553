"""The decisions of Atoll: two state machines that never touch a socket, a clock or a tensor.

    SyncerCore  (syncer/)      who takes part, when a fragment is called and merged, what each
                               learner's work weighs, who trains on which data, when the run ends
    LearnerCore (learner/)     what to copy and install between two steps, and what became of
                               every trained token

Read `syncer/core.py` first: it follows one round from the call to the new version, and names the
file for each subject. `learner/core.py` shows the same round from the other side.

A driver does the rest. It turns whatever happens into an event (`events.py`; messages are events
too), calls `handle(now_s, event)`, carries out the effects that this returns (`effects.py`), and
keeps one timer at `next_deadline_s()`. The result of a slow effect comes back as another event.

The modules at this level are shared by both cores and their drivers. Seven have similar names:

    states.py      the phases of a run and the states of a learner
    outcomes.py    how one site's process has ended, for its supervisor
    reasons.py     why a core made a decision; every effect has a reason
    troubles.py    what is wrong with a site in a run that goes on, for the run's status
    problems.py    errors as facts without text, because their advice depends on the reader
    explain.py     turns such a problem into text
    wording.py     formats names, durations and speeds within any text

The same events always produce the same effects, so production, the simulator and the replay of a
recorded run all share this code.
"""
