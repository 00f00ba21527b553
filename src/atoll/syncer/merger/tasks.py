"""Runs a merger's work on several threads, and converts its errors for the syncer."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from typing import TypeVar

from atoll.common.store import DiskFull, StoreError
from atoll.syncer.merger import MergerFailed
from atoll.syncer.merger.orders import DISK_IS_FULL, NOT_FINITE, STORE_FAILED
from atoll.tensors.merge import MergeError

T = TypeVar("T")
R = TypeVar("R")


def parallel_map(pool: ThreadPoolExecutor, work: Callable[[T], R], items: Sequence[T]) -> list[R]:
    """Map `work` over the items on a thread pool. Even after an error, no work is left running."""
    if len(items) < 2:
        return [work(item) for item in items]
    futures = [pool.submit(work, item) for item in items]
    try:
        return [future.result() for future in futures]
    finally:
        wait([future for future in futures if not future.cancel()])


@contextmanager
def as_merger_failed() -> Iterator[None]:
    """Turn errors of a merge or of the store into MergerFailed, which can be sent to the syncer."""
    try:
        yield
    except MergeError as error:
        raise MergerFailed(NOT_FINITE, str(error)) from error
    except StoreError as error:
        raise MergerFailed(
            DISK_IS_FULL if isinstance(error, DiskFull) else STORE_FAILED, str(error)
        ) from error
