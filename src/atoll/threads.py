"""Starts all of Atoll's threads, asyncio tasks and thread pools, so that none dies unnoticed.

Whoever starts a thread or a task passes `on_crash`, which receives its exception. Usually that
handler stops the syncer or the learner, because other threads would wait forever for the one that
has died. In a pool, exceptions go to whoever reads the futures. `tests/test_structure.py` checks
that nothing is started in another way.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")
OnCrash = Callable[[Exception], object]

log = logging.getLogger("atoll")


def new_thread(name: str, work: Callable[[], object], *, on_crash: OnCrash) -> threading.Thread:
    """Create a daemon thread that runs `work`. The caller has to start it."""

    def run() -> None:
        _show_name()
        try:
            work()
        except Exception as error:  # noqa: BLE001  # the top of the thread
            on_crash(error)
        except BaseException as error:  # noqa: BLE001  # SystemExit, or a panic in a Rust library
            on_crash(RuntimeError(f"the thread {name!r} ended with {error!r}"))

    return threading.Thread(target=run, name=f"atoll-{name}", daemon=True)


def start_task(work: Coroutine[Any, Any, T], *, on_crash: OnCrash) -> asyncio.Task[T]:
    """Start a task on this thread's event loop. Cancelling the task doesn't call `on_crash`."""

    def ended(task: asyncio.Task[T]) -> None:
        error = None if task.cancelled() else task.exception()
        if isinstance(error, Exception):
            on_crash(error)
        # asyncio itself raises KeyboardInterrupt and SystemExit from the event loop.
        elif error is not None and not isinstance(error, KeyboardInterrupt | SystemExit):
            on_crash(RuntimeError(f"a task ended with {error!r}"))  # a panic in a Rust library

    task = asyncio.create_task(work)
    task.add_done_callback(ended)
    return task


def thread_pool(name: str, num_threads: int) -> ThreadPoolExecutor:
    """Create a pool whose threads start when they are first needed."""
    return ThreadPoolExecutor(num_threads, f"atoll-{name}", initializer=_show_name)


def log_crash(error: Exception) -> None:
    """An `on_crash` for work that the run can do without, such as one client's request."""
    log.error("a background task has crashed; everything else continues", exc_info=error)


def exit_on_crash(error: Exception) -> None:
    """An `on_crash` for work that the process needs. Its supervisor, if any, restarts it."""
    log.error("a thread that this process needs has crashed; exiting", exc_info=error)
    os._exit(1)


def _show_name() -> None:
    """Tell Linux the thread's name, for `top -H` and for `benchmarks/_growth.py`."""
    name = threading.current_thread().name.removeprefix("atoll-")
    with suppress(OSError):
        Path("/proc/thread-self/comm").write_text(name, encoding="utf-8")
