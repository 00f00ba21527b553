"""Communication between the processes (ranks) of one learner, through `torch.distributed`.

Atoll's messages use their own gloo groups and host memory, so they never wait for a GPU. There are
three kinds:

    while joining      `exchange` and `agreed`: blocking, in all processes together
    between two steps  every process sends a `RankStatus`. The statuses are gathered during the
                       next training step, and read after it
    in the background  `send` and `receive`, between the first process and each of the others

The moment between two steps is called a *boundary*. Only `broadcast` uses the training's own
process groups, and only at a boundary. It sends values to a *team*: the ranks that hold replicas of
those values.
"""

from __future__ import annotations

import json
import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from itertools import chain
from typing import Any, NoReturn, TypeVar

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import BarrierOptions, PrefixStore

from atoll.common.links import LinkError
from atoll.learner.distributed.addresses import address_towards, gloo_at, reachable_address
from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.rank_status import STATUS_BYTES, RankStatus
from atoll.learner.errors import JoinError
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import log_crash, new_thread

FOREVER = timedelta(days=300)
WARN_S = 10.0
"""Log a warning after waiting this long for other processes."""
MIN_TIMEOUT_S = 600.0
"""How long one process may save or evaluate alone, unless the training's own timeout is longer."""
POLL_S = 0.02
AFTER_FAILURE_TIMEOUT_S = 10.0
"""How long a process whose loop has raised an exception waits for the others in `barrier`."""
EVERY_PROCESS = (
    "every process of a site has to call join(), call step() once after each optimizer step, "
    "and end its loop after the same step"
)
OWN_STORE = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""Without this variable, restarted processes may read stale addresses (PyTorch issue 135712)."""
log = logging.getLogger("atoll.learner")
T = TypeVar("T")


class Alone:
    """The interface of `Ranks` for a learner with a single process."""

    rank = 0
    size = 1
    is_first = True
    is_initialized = True

    def barrier(self, has_failed: bool) -> bool:
        """Return at once, because there are no other processes."""
        return True

    def _never_called(self, *_: object) -> NoReturn:
        raise AssertionError("there is no other process")

    send = receive = receive_into = broadcast = post = posted = _never_called

    def exchange(self, value: Any) -> list[Any]:
        """A list with only this process's value."""
        return [value]

    def agreed(self, work: Callable[[], T]) -> T:
        """Run the function, and turn a ValueError into a JoinError."""
        try:
            return work()
        except ValueError as error:
            raise JoinError(str(error)) from None


class Ranks:
    """This process's connection to the learner's other processes. Rank 0 talks to the syncer."""

    def __init__(self, join_s: float):
        """Wait up to `join_s` for all processes, and create the groups. Raises JoinError."""
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        self.is_first = self.rank == 0
        """Whether this process talks to the syncer."""
        self._num_gathers = 0
        """How often `start_gather` was called. It is part of `_arrival_key`."""
        store = dist.distributed_c10d._get_default_store()  # noqa: SLF001  # no public API
        self._store = PrefixStore("atoll", store)
        """torch's key-value store, in which waiting processes sign in (`_arrival_key`)."""
        while isinstance(store, PrefixStore):  # only the innermost store has a host
            store = store.underlying_store
        # `init_process_group` gives its timeout to the store too.
        self.patience_s = max(MIN_TIMEOUT_S, store.timeout.total_seconds())  # type: ignore[attr-defined]
        """How long to wait for the others at a boundary."""
        wait_is_over = self._start_late_warning()
        try:
            self.address = self._find_address(getattr(store, "host", ""), join_s)
            """The IP address at which the other processes reach this process."""
            self._barrier_group = self._gloo_group(timeout=timedelta(seconds=join_s))
            dist.barrier(self._barrier_group)
        except RuntimeError as error:
            why = str(error).partition("\n")[0]
            raise JoinError(
                f"this site's processes couldn't reach each other: {why}. "
                f"{self._who_is_late()}. If torchrun restarted them, set {OWN_STORE}=1 in its "
                "environment. If they are on several machines, set GLOO_SOCKET_IFNAME to the "
                "network interface that connects them",
                retryable=True,
            ) from error
        finally:
            wait_is_over.set()
        # One group for each thread's messages, so that they needn't be ordered among each other.
        self._status_group, self._from_first_group, self._to_first_group = (
            self._gloo_group(timeout=FOREVER) for _ in range(3)
        )
        self._device_group_by_team: dict[tuple[int, ...], Any] = {}
        self._cpu_group_by_team: dict[tuple[int, ...], Any] = {}
        """The groups for `broadcast`, for tensors on an accelerator and on the CPU."""
        self.num_sent_bytes = 0
        self.num_received_bytes = 0
        """The totals of `send` and `receive_into`, for benchmarks."""
        self._own_status = torch.empty(STATUS_BYTES, dtype=torch.uint8, device=HOST)
        self._statuses = [torch.empty_like(self._own_status) for _ in range(self.size)]
        self._own_status_view = byte_view(self._own_status)
        self._status_views = [byte_view(status) for status in self._statuses]
        """The memory of `_statuses`, where a gather puts each process's packed `RankStatus`."""
        self._open_gather: dist.Work | None = None
        """The gather of statuses that is under way, if any."""

    def _start_late_warning(self) -> threading.Event:
        """Warn about late processes after `WARN_S`, unless the returned event is set by then."""
        wait_is_over = threading.Event()

        def warn_if_late() -> None:
            if not wait_is_over.wait(WARN_S):
                log.warning("%s", self._who_is_late())

        new_thread("late", warn_if_late, on_crash=log_crash).start()
        return wait_is_over

    def _arrival_key(self, rank: int) -> str:
        """The key that a process sets in the store to show that it is waiting for the others: while
        joining, and when a later wait takes long. A collective can't tell who is missing, but these
        keys can. The value is the process's address, which only `_find_address` reads.
        """
        return f"{self._num_gathers}/{rank}"

    def _find_address(self, store_host: str, limit_s: float) -> str:
        """Wait until all processes have written their address to the store, and return ours.
        `store_host` is the machine on which the store runs, or "" if it has none.
        """
        keys = [self._arrival_key(rank) for rank in range(self.size)]
        own = address_towards(store_host)
        until_s = time.monotonic() + limit_s
        self._store.set(keys[self.rank], own)
        while not self._store.check(keys):  # `wait` would keep `_who_is_late` from using the store
            if time.monotonic() > until_s:
                raise RuntimeError(f"not all have called join() within {limit_s:g} s")
            time.sleep(POLL_S)
        return reachable_address(own, [self._store.get(key).decode() for key in keys])

    def _gloo_group(self, **options: Any) -> Any:
        with gloo_at(self.address):
            return dist.new_group(backend="gloo", **options)

    # ------------------------------------------------------------ at boundaries

    def start_gather(self, status: RankStatus) -> None:
        """Start gathering the statuses of all processes, without waiting."""
        self._num_gathers += 1
        status.pack(self._own_status_view)
        # `dist.all_gather` would take twice as long.
        self._open_gather = self._status_group.allgather([self._statuses], [self._own_status])

    def finish_gather(self) -> list[RankStatus]:
        """Wait for the last `start_gather`, and return the statuses by rank; empty if none is
        open.
        """
        work, self._open_gather = self._open_gather, None
        if work is None:
            return []
        if not work.is_completed():
            self._wait(work)
        work.wait()
        return [RankStatus.unpack(view) for view in self._status_views]

    def _wait(self, work: dist.Work) -> None:
        """Wait for a collective. Warns after `WARN_S`, and raises LinkError after `patience_s`."""
        if _completes_within(work, min(WARN_S, self.patience_s)):
            return
        if self.patience_s > WARN_S:
            self._store.set(self._arrival_key(self.rank), self.address)
            time.sleep(1.0)  # let the others report that they are waiting too
            log.warning("%s", self._who_is_late())
        if not _completes_within(work, self.patience_s):
            raise LinkError(f"{self._who_is_late()}; gave up after {self.patience_s:g} s")

    def barrier(self, has_failed: bool) -> bool:
        """Wait for the other processes before using the training's collectives. Returns whether
        they came.

        If this process `has_failed` and the others haven't, they never come. The wait is therefore
        short in that case, so that the process can exit with its own error.
        """
        if not self.is_initialized:
            return False
        options = BarrierOptions()
        options.device, options.timeout = HOST, FOREVER
        work = self._barrier_group.barrier(options)
        if not has_failed:
            self._wait(work)
            return True
        with suppress(RuntimeError):
            return bool(work.wait(timedelta(seconds=AFTER_FAILURE_TIMEOUT_S)))
        return False

    def broadcast(self, values: Tensor, owner: int, team: tuple[int, ...]) -> None:
        """Send `values` from `owner` to the ranks in `team`. On a GPU, this only queues the
        work.
        """
        groups = self._cpu_group_by_team if values.is_cpu else self._device_group_by_team
        with explain_lost_connection():
            dist.broadcast(values, owner, group=groups[team])

    def post(self, key: str, values: Tensor) -> None:
        """Leave a few fp32 values for the other processes to read, without waiting for them."""
        self._store.set(key, bytes(byte_view(values)))  # type: ignore[arg-type]

    def posted(self, key: str) -> Tensor | None:
        """The values that a process has passed to `post`; None if none has yet."""
        if not self._store.check([key]):
            return None
        return torch.frombuffer(bytearray(self._store.get(key)), dtype=torch.float32)

    @property
    def is_initialized(self) -> bool:
        """False once the script has destroyed the process groups, as many do on exit."""
        return dist.is_initialized()

    def _who_is_late(self) -> str:
        """A message that names the late processes: the ones that haven't set their key in the
        store.
        """
        try:
            have_arrived = [
                self._store.check([self._arrival_key(rank)]) for rank in range(self.size)
            ]
            missing = ", ".join(
                str(rank) for rank, is_here in enumerate(have_arrived) if not is_here
            )
        except RuntimeError:  # the process that hosts the store has died
            missing = ""
        who = f"process {missing}" if missing else "another process"
        return (
            f"process {self.rank} of {self.size} is waiting for {who}. That is fine while it loads "
            f"or saves, but {EVERY_PROCESS}"
        )

    # ------------------------------------------------------------ while joining

    def exchange(self, value: Any) -> list[Any]:
        """Gather a value from every process, as JSON. Blocks until all have sent theirs."""
        body = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
        sizes = [torch.empty(1, dtype=torch.int64, device=HOST) for _ in range(self.size)]
        dist.all_gather(sizes, torch.tensor([body.numel()], device=HOST), group=self._status_group)
        lengths = [int(size) for size in sizes]
        padded = torch.zeros(max(lengths), dtype=torch.uint8, device=HOST)
        padded[: body.numel()] = body
        bodies = [torch.empty_like(padded) for _ in range(self.size)]
        dist.all_gather(bodies, padded, group=self._status_group)
        return [
            json.loads(bytes(byte_view(received[:length])))
            for received, length in zip(bodies, lengths, strict=True)
        ]

    def agreed(self, work: Callable[[], T]) -> T:
        """Run the function in every process. If it fails in any, raise JoinError in all."""
        own_error = ("", False)  # the message, and whether a retry may help
        try:
            result = work()
        except (LinkError, ValueError) as error:
            # As in a single process, a ValueError is a mistake in the model or the script.
            is_retryable = isinstance(error, LinkError) and error.retryable
            own_error = (str(error) or type(error).__name__, is_retryable)
        messages, retryable = zip(*self.exchange(own_error), strict=True)
        if any(messages):
            rank = next(rank for rank, text in enumerate(messages) if text)
            # Name the process, unless all have the same error or it is the first process's.
            prefix = "" if len(set(messages)) == 1 or rank == 0 else f"process {rank}: "
            raise JoinError(f"{prefix}{messages[rank]}", retryable[rank])
        return result

    def form_teams(self, teams: Iterable[tuple[int, ...]], meshes: Iterable[Any]) -> None:
        """Set up a process group for each team, for `broadcast`. The training's groups are reused
        where they have the same ranks.
        """
        # The training's groups that this process is in: the world, and those of its DTensors.
        groups = [dist.group.WORLD, *(g for mesh in meshes for g in mesh.get_all_groups())]
        own_groups = {tuple(sorted(dist.get_process_group_ranks(group))): group for group in groups}
        # All processes have to call `new_group` together, even for a team that they aren't in. So
        # they must agree on which teams already have a group.
        existing = {tuple(team) for of_rank in self.exchange(list(own_groups)) for team in of_rank}
        for team in (team for team in teams if len(team) > 1):
            group = own_groups.get(team) if team in existing else dist.new_group(team)
            cpu_group = group
            if "cpu:" not in dist.get_backend_config():  # NCCL can't send offloaded weights
                cpu_group = self._gloo_group(ranks=team)
            self._device_group_by_team[team] = group
            self._cpu_group_by_team[team] = cpu_group

    # ------------------------------------------------------------ in background threads

    def send(self, value: Any, tensors: Iterable[Tensor], to: int) -> None:
        """Send a value as JSON, and then tensors. Waits until they are received."""
        body = torch.frombuffer(bytearray(msgspec.json.encode(value)), dtype=torch.uint8)
        group = self._from_first_group if self.is_first else self._to_first_group
        for tensor in chain((torch.tensor([body.numel()], device=HOST), body), tensors):
            if tensor.numel():
                with explain_lost_connection():
                    dist.send(tensor, to, group=group)
                self.num_sent_bytes += tensor.nbytes

    def receive(self, kind: Any, source: int) -> Any:
        """Receive the value of a `send`, as the type `kind`. Then call `receive_into` for each of
        its tensors.
        """
        size = torch.empty(1, dtype=torch.int64, device=HOST)
        self.receive_into(size, source)
        body = torch.empty(int(size), dtype=torch.uint8, device=HOST)
        self.receive_into(body, source)
        return msgspec.json.decode(bytes(byte_view(body)), type=kind)

    def receive_into(self, tensor: Tensor, source: int) -> None:
        """Receive a tensor into this memory. There is no timeout."""
        if tensor.numel():
            with explain_lost_connection():
                dist.recv(
                    tensor,
                    source,
                    group=self._to_first_group if self.is_first else self._from_first_group,
                )
            self.num_received_bytes += tensor.nbytes


def _completes_within(work: dist.Work, limit_s: float) -> bool:
    """Wait for a collective. Returns False on a timeout, and raises LinkError if it has failed."""
    try:
        work.wait(timedelta(seconds=limit_s))
    except RuntimeError:
        if work.is_completed():  # it has failed, rather than timed out
            with explain_lost_connection():
                raise
        return False
    return True


@contextmanager
def explain_lost_connection() -> Iterator[None]:
    """Turn gloo's error for a lost connection, which only names gloo's sources, into LinkError."""
    try:
        yield
    except RuntimeError as error:
        why = str(error).partition(". ")[0]
        raise LinkError(f"another of this site's processes has died: {why}") from error
