"""Runs Atoll's real syncer and learner cores in virtual time, on a simulated network.

A *core* is the state machine that makes all decisions: events go in and effects come out, without
any I/O. The simulator stands in for everything around the cores, so hours of a run take seconds.
Start with `world.py`. The simulator has three users: the tests, `atoll plan` (`predict.py`), and
`atoll.simulate` (`training/`), which is the only one that trains real tensors.
"""
