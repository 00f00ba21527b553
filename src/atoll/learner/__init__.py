"""The API for training loops: `join`, the learner that it returns, and LR schedules.

Atoll changes the model's parameters only inside calls such as `join()` and `Learner.step()`, never
in the background. `step()` never waits for the syncer or other learners. `join()` and `close()` may
wait, up to a deadline.
"""

from atoll.learner.data import DataStream
from atoll.learner.errors import (
    DataError,
    DriverDiedError,
    JoinError,
    LearnerOverError,
    TrainingOver,
)
from atoll.learner.join import join
from atoll.learner.learner import Learner
from atoll.learner.learning_rate import lr_by_progress, lr_lambda
from atoll.learner.site_options import SiteOptions

__all__ = [
    "DataError",
    "DataStream",
    "DriverDiedError",
    "JoinError",
    "Learner",
    "LearnerOverError",
    "SiteOptions",
    "TrainingOver",
    "join",
    "lr_by_progress",
    "lr_lambda",
]
