"""Simulates several processes on one store, which do one operation at a time in random order.

Each process is a thread, which waits before every operation until the scheduler lets it continue.
The seed decides which process is frozen or killed when, and which answers are lost. The same seed
always does the same.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from atoll.common.store import StoreError
from atoll.common.store.interface import ANY, Body
from atoll.simulator.blobs import MemoryBlobs


class Killed(BaseException):
    """The process was killed. Nothing may catch this."""


class AnswerLost(StoreError):
    """No answer arrived, but the operation may have happened."""


@dataclass
class Faults:
    """The probability of each fault, per operation."""

    killed: float = 0.0
    answer_lost: float = 0.0
    frozen: float = 0.0


@dataclass
class Process:
    """One process, with its own access to the store."""

    name: str
    work: Callable[[MemoryBlobs], None]
    turn: threading.Semaphore = field(default_factory=lambda: threading.Semaphore(0))
    is_over: bool = False
    is_killed: bool = False
    error: BaseException | None = None
    asleep_until: int = 0


class Scheduler:
    """Lets one process at a time do one operation."""

    def __init__(self, seed: int, faults: Faults) -> None:
        self.dice = random.Random(seed)
        self.store = MemoryBlobs()
        self.faults = faults
        self.time = 0
        self._back = threading.Semaphore(0)

    def run(self, processes: list[Process], num_operations: int) -> None:
        """Run until all processes end. There are only faults during the first operations."""
        for process in processes:
            threading.Thread(target=self._live, args=(process,), daemon=True).start()
            assert self._back.acquire(timeout=60.0)
        while waiting := [each for each in processes if not each.is_over]:
            self.time += 1
            if self.time > num_operations:
                self.faults = Faults()
            awake = [each for each in waiting if each.asleep_until <= self.time] or waiting
            process = self.dice.choice(awake)
            if self.dice.random() < self.faults.frozen:
                process.asleep_until = self.time + self.dice.choice([10, 100, 1000])
            process.is_killed = self.dice.random() < self.faults.killed
            process.turn.release()
            assert self._back.acquire(timeout=60.0), f"{process.name} hangs"
        for process in processes:
            if process.error is not None:
                raise process.error

    def _live(self, process: Process) -> None:
        blobs = _Way(self, process)
        try:
            blobs.pause()
            process.work(blobs)
        except Killed:
            pass
        except BaseException as error:  # noqa: BLE001  # told to whoever runs the test
            process.error = error
        process.is_over = True
        self._back.release()


class _Way(MemoryBlobs):
    """The access of one process to the store."""

    def __init__(self, scheduler: Scheduler, process: Process) -> None:
        super().__init__()
        self._scheduler = scheduler
        self._process = process

    def pause(self) -> None:
        """Wait for this process's next turn."""
        self._scheduler._back.release()
        self._process.turn.acquire()
        if self._process.is_killed:
            raise Killed

    def _answer(self) -> None:
        if self._scheduler.dice.random() < self._scheduler.faults.answer_lost:
            raise AnswerLost("the connection broke")

    def create(self, name: str, body: Body) -> bool:
        self.pause()
        made = self._scheduler.store.create(name, body)
        self._answer()
        return made

    def get(self, name: str, max_bytes: int = ANY) -> bytes | None:
        self.pause()
        return self._scheduler.store.get(name, max_bytes=max_bytes)

    def names(self, folder: str, after: str = "", most: int = ANY) -> list[str]:
        self.pause()
        return self._scheduler.store.names(folder, after, most)

    def delete(self, names: Iterable[str]) -> None:
        for name in names:
            self.pause()
            self._scheduler.store.delete([name])
