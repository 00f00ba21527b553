"""A whole run of the built-in trainer (`trainer/`) on this machine, with a report on how it went.

Only here can Atoll measure the held-out loss of the merged model itself, and read the tapes of all
learners. `atoll demo` uses that to show that a run heals, and `atoll chaos` (`chaos/`) to test it.
"""
