"""Atoll trains one model on machines that come and go.

The public names, such as `atoll.join`, are looked up when they are first used, so importing `atoll`
is fast and doesn't import torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:  # type checkers and editors find the same names here
    from atoll.common.links import LinkError as LinkError
    from atoll.common.protocol.invite import Invite as Invite
    from atoll.common.protocol.invite import read_invite as read_invite
    from atoll.core.job import Assignment as Assignment
    from atoll.core.job import Data as Data
    from atoll.core.job import Job as Job
    from atoll.core.job import RunRules as RunRules
    from atoll.core.job import assign as assign
    from atoll.launcher.begin import begin as begin
    from atoll.launcher.model.follow import FollowedRun as FollowedRun
    from atoll.launcher.model.follow import follow as follow
    from atoll.learner.adapter.attach import attach as attach
    from atoll.learner.adapter.own_files import own_folder as own_folder
    from atoll.learner.adapter.site import Site as Site
    from atoll.learner.data import DataStream as DataStream
    from atoll.learner.dataloader.loaders import data_of as data_of
    from atoll.learner.dataloader.sources import share as share
    from atoll.learner.distributed.split_model import Piece as Piece
    from atoll.learner.distributed.split_model import SplitModel as SplitModel
    from atoll.learner.errors import DataError as DataError
    from atoll.learner.errors import DriverDiedError as DriverDiedError
    from atoll.learner.errors import JoinError as JoinError
    from atoll.learner.errors import LearnerOverError as LearnerOverError
    from atoll.learner.errors import OptimizerError as OptimizerError
    from atoll.learner.errors import TrainingOver as TrainingOver
    from atoll.learner.join import join as join
    from atoll.learner.learner import Learner as Learner
    from atoll.learner.learning_rate import lr_by_progress as lr_by_progress
    from atoll.learner.learning_rate import lr_lambda as lr_lambda
    from atoll.learner.library import Library as Library
    from atoll.learner.patching import wrap as wrap
    from atoll.learner.site_options import SiteOptions as SiteOptions
    from atoll.learner.unedited.guess.training import guess_training as guess_training
    from atoll.simulator.training.run import Simulation as Simulation
    from atoll.simulator.training.run import simulate as simulate
    from atoll.simulator.training.site import Failure as Failure
    from atoll.simulator.training.site import SimulatedSite as SimulatedSite
    from atoll.simulator.training.site import Upload as Upload
    from atoll.simulator.training.task import Curve as Curve
    from atoll.simulator.training.task import Task as Task

__version__: Final = "0.7.0"

_PUBLIC: Final[dict[str, str]] = {
    "Assignment": "atoll.core.job",
    "Curve": "atoll.simulator.training.task",
    "Data": "atoll.core.job",
    "DataError": "atoll.learner.errors",
    "DataStream": "atoll.learner.data",
    "DriverDiedError": "atoll.learner.errors",
    "Failure": "atoll.simulator.training.site",
    "FollowedRun": "atoll.launcher.model.follow",
    "Invite": "atoll.common.protocol.invite",
    "Job": "atoll.core.job",
    "JoinError": "atoll.learner.errors",
    "Learner": "atoll.learner.learner",
    "LearnerOverError": "atoll.learner.errors",
    "Library": "atoll.learner.library",
    "LinkError": "atoll.common.links",
    "OptimizerError": "atoll.learner.errors",
    "Piece": "atoll.learner.distributed.split_model",
    "RunRules": "atoll.core.job",
    "SimulatedSite": "atoll.simulator.training.site",
    "Simulation": "atoll.simulator.training.run",
    "Site": "atoll.learner.adapter.site",
    "SiteOptions": "atoll.learner.site_options",
    "SplitModel": "atoll.learner.distributed.split_model",
    "Task": "atoll.simulator.training.task",
    "TrainingOver": "atoll.learner.errors",
    "Upload": "atoll.simulator.training.site",
    "assign": "atoll.core.job",
    "attach": "atoll.learner.adapter.attach",
    "begin": "atoll.launcher.begin",
    "data_of": "atoll.learner.dataloader.loaders",
    "follow": "atoll.launcher.model.follow",
    "guess_training": "atoll.learner.unedited.guess.training",
    "join": "atoll.learner.join",
    "lr_by_progress": "atoll.learner.learning_rate",
    "lr_lambda": "atoll.learner.learning_rate",
    "own_folder": "atoll.learner.adapter.own_files",
    "read_invite": "atoll.common.protocol.invite",
    "share": "atoll.learner.dataloader.sources",
    "simulate": "atoll.simulator.training.run",
    "wrap": "atoll.learner.patching",
}
"""Maps each public name to the module that provides it."""
_RENAMED: Final = {"IslandOptions": "SiteOptions"}
"""Maps public names of earlier versions to their new names, for a helpful error."""


def __getattr__(name: str) -> Any:
    """Import a public name from its module."""
    if name in _RENAMED:  # `from atoll import ...` would drop the text of an AttributeError
        raise ImportError(f"atoll.{name} is now atoll.{_RENAMED[name]}")
    if name not in _PUBLIC:
        raise AttributeError(f"module 'atoll' has no attribute '{name}'")
    return getattr(importlib.import_module(_PUBLIC[name]), name)


def __dir__() -> list[str]:
    """Include the public names, for tab completion."""
    return sorted([*globals(), *_PUBLIC])
