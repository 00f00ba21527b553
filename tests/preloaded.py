"""Imports everything that a syncer or a learner needs, without starting a thread.

The fork server imports this module (`starter.py`).
"""

from __future__ import annotations

import gc

import typer  # noqa: F401  # for the command line

import atoll.learner
import atoll.run.run_file
import atoll.syncer.main
import atoll.train.data  # noqa: F401
from atoll.train.model import build_model
from atoll.train.settings import PRESETS, OptimizerSettings
from atoll.train.step import build_optimizer

# torch imports more modules when the first optimizer is created.
build_optimizer(build_model(PRESETS["tiny"], 0), OptimizerSettings()).zero_grad()
gc.freeze()  # otherwise garbage collection in a fork would copy the memory that all forks share
