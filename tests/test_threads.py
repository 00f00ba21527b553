"""No thread or task dies quietly."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable

import pytest

from atoll.threads import new_thread, start_task


class Panic(BaseException):
    """As a Rust library raises it."""


@pytest.mark.parametrize(
    ("work", "kinds"),
    [(lambda: None, []), (lambda: 1 / 0, [ZeroDivisionError]), (sys.exit, [RuntimeError])],
)
def test_crash_of_a_thread_goes_to_its_owner(work: Callable[[], None], kinds: list[type]) -> None:
    crashes: list[Exception] = []
    thread = new_thread("test", work, on_crash=crashes.append)
    thread.start()
    thread.join()
    assert [type(crash) for crash in crashes] == kinds


def test_crash_of_a_task_goes_to_its_owner_but_cancelling_is_no_crash() -> None:
    crashes: list[Exception] = []

    async def divide() -> float:
        return 1 / 0

    async def panic() -> None:
        raise Panic

    async def main() -> None:
        sleeping = start_task(asyncio.sleep(60), on_crash=crashes.append)
        await asyncio.wait([start_task(divide(), on_crash=crashes.append)])
        await asyncio.wait([start_task(panic(), on_crash=crashes.append)])
        sleeping.cancel()
        await asyncio.wait([sleeping])

    asyncio.run(main())
    assert [type(crash) for crash in crashes] == [ZeroDivisionError, RuntimeError]
