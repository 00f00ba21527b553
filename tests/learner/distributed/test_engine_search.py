"""The search for a DeepSpeed engine, which also runs while a learner's threads are busy."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from atoll.learner.distributed.zero import engine_of


@pytest.mark.slow
def test_search_does_not_crash_a_thread_that_builds_a_tuple(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """CPython can't finish a tuple that anybody else refers to, as a list of all objects does."""

    def downloads() -> Iterator[int]:
        time.sleep(0.002)
        yield 1

    kind = type("DeepSpeedEngine", (), {})
    monkeypatch.setitem(sys.modules, "deepspeed", SimpleNamespace(DeepSpeedEngine=kind))
    with ThreadPoolExecutor(1) as thread:
        built = thread.submit(lambda: [tuple(downloads()) for _ in range(100)])
        while not built.done():
            assert engine_of([]) is None
    assert built.result() == [(1,)] * 100
