"""How the processes of one learner communicate with each other.

Atoll creates its own process groups, which use gloo and host memory. It never uses the training
loop's groups, so it never waits for a device. At each boundary, every process sends one row of
status values. The rows are gathered during the next step, and read after it.
"""

from __future__ import annotations

import json
import logging
import math
import struct
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NamedTuple, TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import PrefixStore

from atoll.learner.errors import JoinError
from atoll.links import LinkError
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.shares import Box, box_of

FOREVER = timedelta(days=300)
WARN_S = 10.0
"""Log a warning after waiting this long for other processes."""
PATIENCE_S = 600.0
"""How long one process may save or evaluate while the others wait."""
EVERY_PROCESS = (
    "every process of a learner has to call join(), call step() once after each optimizer step, "
    "and end its loop after the same step"
)
OWN_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""Without it, restarted processes may get their predecessors' addresses (PyTorch issue 135712)."""
TEXT_BYTES = 400
log = logging.getLogger("atoll.learner")
T = TypeVar("T")


class Row(NamedTuple):
    """What a process sends at a boundary. Only the first process sets the fields from `stop` on."""

    ready: int = 0
    """How many jobs it has done or is ready to do, in total."""
    trained: int = 0
    """How many steps its optimizer has taken."""
    tokens: int = 0
    leaves_within_s: float = math.inf
    """Time left before exit. Infinite until the process is told to leave or ends its loop."""
    is_closing: bool = False
    stop: bool = False
    """Ends `Together.cross_until` in all processes."""
    joined: bool = False
    now_s: float = 0.0
    incarnation: int = 0
    merged: int = 0
    budget: int = 0
    settled: int = 0
    in_steps: bool = False
    end: int = 0
    """How the learner ended; 0 while it is running."""
    text: str = ""
    """A code and a sentence: why the learner ended, or its current trouble."""

    def pack(self, into: memoryview) -> None:
        """Write the row in a fixed-size format."""
        text = self.text.encode()[:TEXT_BYTES].decode(errors="ignore").encode()
        _ROW.pack_into(into, 0, *self[:-1], text)


_ROW = struct.Struct(f"<qqqd???dqqqq?q{TEXT_BYTES}s")


class Alone:
    """The interface of `Ranks` for a learner with a single process."""

    rank, size, is_first = 0, 1, True

    def exchange(self, plain: Any) -> list[Any]:
        """A list with only this process's value."""
        return [plain]

    def agreed(self, work: Callable[[], T]) -> T:
        """Run the function. Raises JoinError if it fails."""
        try:
            return work()
        except ValueError as error:
            raise JoinError(str(error)) from None


class Ranks:
    """This process and its peers in the same learner. The first one talks to the syncer."""

    def __init__(self, join_s: float):
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self.is_first = self.rank == 0
        """Whether this process runs the driver."""
        self.patience_s = PATIENCE_S
        """How long to wait for the others at a boundary."""
        self._turn = 0
        store = dist.distributed_c10d._get_default_store()  # noqa: SLF001  # no public API
        self._store = PrefixStore("atoll", store)
        self._store.set(f"{self._turn}/{self.rank}", "")
        warning = threading.Timer(WARN_S, lambda: log.warning("%s", self._who_is_late()))
        warning.daemon = True
        warning.start()
        try:
            dist.barrier(dist.new_group(backend="gloo", timeout=timedelta(seconds=join_s)))
        except RuntimeError as error:
            why = str(error).partition("\n")[0]
            raise JoinError(
                f"this learner's processes couldn't reach each other: {why}. "
                f"{self._who_is_late()}. If torchrun restarted them, set {OWN_STORE}=1 in its "
                "environment. If they are on several machines, set GLOO_SOCKET_IFNAME to the "
                "network interface that connects them",
                retryable=True,
            ) from error
        finally:
            warning.cancel()
        self.steps, self.shares, self.cuts = (
            dist.new_group(backend="gloo", timeout=FOREVER) for _ in range(3)
        )
        self._mine = torch.empty(_ROW.size, dtype=torch.uint8)
        self._rows = [torch.empty_like(self._mine) for _ in range(self.size)]
        self._views = [byte_view(row) for row in (self._mine, *self._rows)]
        self._work: dist.Work | None = None

    # ------------------------------------------------------------ at boundaries

    def start_gather(self, row: Row) -> None:
        """Start gathering the rows of all processes, without waiting."""
        self._turn += 1
        row.pack(self._views[0])
        # `dist.all_gather` would take twice as long.
        self._work = self.steps.allgather([self._rows], [self._mine])

    def finish_gather(self) -> list[Row]:
        """The rows from the previous boundary, if there was one. Waits for slower processes."""
        work, self._work = self._work, None
        if work is None:
            return []
        if not work.is_completed():
            self._wait(work)
        work.wait()
        rows = [_ROW.unpack(view) for view in self._views[1:]]
        return [Row._make((*figures, text.rstrip(b"\0").decode())) for *figures, text in rows]

    def _wait(self, work: dist.Work) -> None:
        for limit_s in (min(WARN_S, self.patience_s), self.patience_s):
            try:
                work.wait(timedelta(seconds=limit_s))
            except RuntimeError:
                if work.is_completed():
                    with _explain_lost_connection():
                        raise
                if limit_s < self.patience_s:
                    self._store.set(f"{self._turn}/{self.rank}", "")
                    time.sleep(1.0)  # let the others report that they are waiting too
                    log.warning("%s", self._who_is_late())
            else:
                return
        raise LinkError(f"{self._who_is_late()}; gave up after {self.patience_s:g} s")

    def broadcast(self, tensor: Tensor) -> None:
        """Fill the tensor with the first process's values. Waits for the others."""
        self._wait(dist.broadcast(tensor, 0, group=self.steps, async_op=True))

    def _who_is_late(self) -> str:
        """A sentence that names the late processes. Those on time have set a key in the store."""
        try:
            there = [self._store.check([f"{self._turn}/{rank}"]) for rank in range(self.size)]
            missing = ", ".join(str(rank) for rank, is_here in enumerate(there) if not is_here)
        except RuntimeError:  # the process that hosts the store has died
            missing = ""
        who = f"process {missing}" if missing else "another process"
        return f"process {self.rank} of {self.size} is waiting for {who}: {EVERY_PROCESS}"

    # ------------------------------------------------------------ while joining

    def exchange(self, plain: Any) -> list[Any]:
        """Gather a value from every process, as JSON. Blocks until all have sent theirs."""
        body = torch.frombuffer(bytearray(json.dumps(plain).encode()), dtype=torch.uint8)
        sizes = [torch.empty(1, dtype=torch.int64) for _ in range(self.size)]
        dist.all_gather(sizes, torch.tensor([body.numel()]), group=self.steps)
        lengths = [int(size) for size in sizes]
        padded = torch.zeros(max(lengths), dtype=torch.uint8)
        padded[: body.numel()] = body
        bodies = [torch.empty_like(padded) for _ in range(self.size)]
        dist.all_gather(bodies, padded, group=self.steps)
        return [
            json.loads(bytes(byte_view(each[:length])))
            for each, length in zip(bodies, lengths, strict=True)
        ]

    def agreed(self, work: Callable[[], T]) -> T:
        """Run the function in every process. If one fails, all raise its error."""
        mine = ("", False)
        try:
            done = work()
        except (LinkError, ValueError) as error:
            mine = (str(error) or type(error).__name__, getattr(error, "retryable", False))
        said, retryable = zip(*self.exchange(mine), strict=True)
        if any(said):
            rank = next(rank for rank, text in enumerate(said) if text)
            at = "" if len(set(said)) == 1 or rank == 0 else f"process {rank}: "
            raise JoinError(f"{at}{said[rank]}", retryable[rank])
        return done

    def boxes(self, tensors: Mapping[str, Tensor]) -> list[dict[str, Box]]:
        """For each process, its part of every tensor."""
        mine = {name: msgspec.to_builtins(box_of(tensor)) for name, tensor in tensors.items()}
        return [msgspec.convert(each, dict[str, Box]) for each in self.exchange(mine)]

    # ------------------------------------------------------------ tensors, in background threads

    def send_plain(self, plain: Any, to: int, group: dist.ProcessGroup) -> None:
        """Send a value as JSON. Waits until it is received."""
        body = torch.frombuffer(bytearray(msgspec.json.encode(plain)), dtype=torch.uint8)
        self.send(torch.tensor([body.numel()]), to, group)
        self.send(body, to, group)

    def receive_plain(self, kind: Any, source: int, group: dist.ProcessGroup) -> Any:
        """Receive a value of this type from `send_plain`."""
        size = self.receive(torch.empty(1, dtype=torch.int64), source, group)
        body = self.receive(torch.empty(int(size), dtype=torch.uint8), source, group)
        return msgspec.json.decode(bytes(byte_view(body)), type=kind)

    def send(self, tensor: Tensor, to: int, group: dist.ProcessGroup) -> None:
        """Send a tensor. Waits until it is received."""
        if tensor.numel():
            with _explain_lost_connection():
                dist.send(tensor, to, group=group)

    def receive(self, tensor: Tensor, source: int, group: dist.ProcessGroup) -> Tensor:
        """Receive a tensor into this memory. Waits as long as necessary."""
        if tensor.numel():
            with _explain_lost_connection():
                dist.recv(tensor, source, group=group)
        return tensor


@contextmanager
def _explain_lost_connection() -> Iterator[None]:
    """Replace gloo's error for a lost connection, which only names its own source files."""
    try:
        yield
    except RuntimeError as error:
        why = str(error).partition(". ")[0]
        raise LinkError(f"another of this learner's processes has died: {why}") from error
