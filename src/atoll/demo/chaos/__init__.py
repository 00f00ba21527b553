"""Fault injection for `atoll chaos`: kills, freezes and disconnects real processes.

Start with `campaign.py`, which runs the whole test. `fault_file.py` decides which faults happen
when, `injector.py` follows that schedule, and `faults.py` causes each fault. Network faults go
through `network.py` to `proxy.py`. Full disks, wrong clocks and lying learners are simulated inside
the target process (`orders.py`, `victim.py`). `fault_hooks.py` launches the processes that way.
"""
