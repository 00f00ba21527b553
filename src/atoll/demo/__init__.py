"""Runs the built-in trainer (`trainer/`) at several sites on this machine, and reports on the run.

Because Atoll knows the model and all processes are local, it can measure the merged model's
held-out loss and read every learner's *tape* (the recording of its events and decisions).
`atoll demo` uses this to show that a run recovers from a killed site, and `atoll chaos` (`chaos/`)
to test many kinds of faults. `device_trial.py` is a separate, smaller run for `atoll doctor`.
"""
