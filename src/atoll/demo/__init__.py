"""A whole run of the built-in trainer on this machine, with a report on how it went.

Only here can Atoll measure the held-out loss of the merged model itself, and read the tapes of all
learners. `atoll demo` and `atoll chaos` use that to show that a run heals.
"""
