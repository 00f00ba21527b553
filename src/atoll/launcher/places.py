"""Helps the launcher to call the engines of a run: by place, in parallel, and with clear errors.

A *place* (`on` in the run file) is a machine or cluster, such as "ssh://me@box". An *engine* is the
object that starts and stops the run's *parts* (the syncer and the sites) at one place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines import Engine, engine_at
from atoll.launcher.engines.calls import EngineError, PartError
from atoll.threads import thread_pool

MAX_PARALLEL_CALLS = 8
"""How many engines are called in parallel. An SSH server refuses more than ten logins at once."""
T = TypeVar("T")
R = TypeVar("R")


class Places:
    """The engines of a run, by place. Each is created when it is first needed."""

    def __init__(self, run: str, folder: RunFolder) -> None:
        self._run, self._folder = run, folder
        self._engines: dict[str, Engine] = {}

    def __getitem__(self, place: str) -> Engine:
        if place not in self._engines:
            self._engines[place] = engine_at(place, self._run, self._folder)
        return self._engines[place]

    def close(self) -> None:
        """Close the connections of all engines."""
        for engine in self._engines.values():
            engine.close()


def in_parallel(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Map `function` over `items` in threads. An error is only raised once all calls are over."""
    with thread_pool("engine", MAX_PARALLEL_CALLS) as threads:
        calls = [threads.submit(function, item) for item in items]
    return [call.result() for call in calls]


@contextmanager
def naming_errors(names: str, place: str) -> Iterator[None]:
    """Add the parts' names and their place to any EngineError that is raised in this context."""
    try:
        yield
    except EngineError as error:
        raise PartError(names, place, error) from error
