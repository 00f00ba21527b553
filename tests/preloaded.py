"""Imports everything that a syncer or a learner needs, without starting a thread.

The fork server imports this module (`starter.py`).
"""

from __future__ import annotations

import gc

import typer  # noqa: F401  # for the command line

from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import PRESETS, OptimizerSettings
from atoll.demo.trainer.step import build_optimizer

# torch imports more modules when the first optimizer is created.
build_optimizer(build_model(PRESETS["tiny"], 0), OptimizerSettings()).zero_grad()
gc.freeze()  # otherwise garbage collection in a fork would copy the memory that all forks share
