"""The exceptions that Atoll may raise in a training loop."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn, ParamSpec, TypeVar

from atoll.common.links import LinkError
from atoll.common.protocol import site
from atoll.core.outcomes import Crashed, Refused

P = ParamSpec("P")
T = TypeVar("T")


class DriverDiedError(LinkError):
    """The thread that talks to the syncer crashed. `__cause__` holds the original exception."""


class LearnerOverError(LinkError):
    """This learner can't continue training. The message says why."""

    retryable = False


class JoinError(LinkError):
    """This process can't join the run. The message gives the address and the reason."""

    retryable = False
    encoded_problem = ""
    """The facts behind the message, for `atoll up` (`problems.encode`)."""


def short_traceback(function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a public function so that a JoinError hides Atoll's own stack frames: the message is
    all that users need.

    The error is also reported to `atoll run`, because a launcher in between, such as torchrun,
    would lose the exit code.
    """

    @wraps(function)
    def call(*args: P.args, **options: P.kwargs) -> T:
        try:
            return function(*args, **options)
        except JoinError as error:
            why = str(error)
            site.report(
                Crashed(why=why, is_outage=True)
                if error.retryable
                else Refused(why, error.encoded_problem)
            )
            raise error.with_traceback(None) from error.__cause__

    return call


class OptimizerError(JoinError):
    """The optimizer can't be used in a run, such as one that would overwrite the merged weights."""


class DataError(LinkError, ValueError):
    """This run can't use the data in this way. The message says how to fix it."""

    retryable = False


class TrainingOver(SystemExit, KeyboardInterrupt):
    """Ends an attached learner's loop when the run is over, or after a signal.

    `except Exception` doesn't catch it, but `except KeyboardInterrupt` does. If it isn't caught,
    the process exits with code 0.
    """


def raise_training_over() -> NoReturn:
    """Raise `TrainingOver`. If nothing catches it, Python 3.14 treats it as Ctrl-C, with a
    traceback and SIGINT's exit code. So an exception hook turns it into a plain exit.
    """
    previous_hook = sys.excepthook

    def hook(kind: type[BaseException], *details: Any) -> None:
        if issubclass(kind, TrainingOver):
            sys.exit()
        previous_hook(kind, *details)

    sys.excepthook = hook
    raise TrainingOver
