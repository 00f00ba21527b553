"""Copies fragments out of the learner's model, and installs new versions in it.

While the loop trains, only `carry_out` reads or writes the model. The training thread calls it
between two steps. It never waits for a device or the driver: if an install's values aren't on the
device yet, the install is left for the next boundary.

**A copy** goes to its own buffer (`Staging`). With CUDA, the copy is first made on the device, on
the current stream. A side stream then moves it to pinned memory. The training thread doesn't wait
for either operation.

**An install** (`receive_`) works on fp32 values, one tile at a time:

    set    theta <- published
    keep   theta <- published + ((theta - base) - accepted)

`base` is the last installed version, rounded to this model's dtypes. Otherwise a bf16 model's
rounding would count as work. `accepted` is this learner's own work that `published` already
contains. If there has been no training since a merged cut, "keep" gives exactly `published`.

**Buffers**, such as BatchNorm statistics, are measurements, not work that adds up. An install
therefore always sets them to the published value, and a cut contains the values themselves, not a
difference: differences from different versions could make a variance negative. If a boundary
installs a fragment and then copies it, the cut gets the buffers from before the install. The
installed values would not reflect this learner's training.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from atoll.core.ids import CutId
from atoll.tensors import Layout
from atoll.tensors.codecs import decode_range
from atoll.tensors.flat import gather, rows_of, scatter_
from atoll.tensors.published import Published
from atoll.tensors.tile_files import TileFile, packed
from atoll.tensors.tiles import Tile, TileSpan

CUTS_AT_ONCE = 2
BLOCK_NUMEL = 1 << 19
"""A CPU works on this many values at a time, so that they stay in its cache."""


@dataclass(frozen=True, slots=True)
class Accepted:
    """A merged cut's work, still encoded. It counts `scale` times."""

    tiles: Sequence[Tile]
    files: Sequence[TileFile]
    scale: float

    def of(self, tile: Tile, span: TileSpan) -> Tensor:
        """Some values of a tile. Don't write to them."""
        file = self.files[tile.number]
        values = decode_range(file.codec, file.parts, span.at, span.at + span.numel)
        return values if self.scale == 1.0 else values * self.scale

    def flat(self) -> Tensor:
        """The values of the whole fragment."""
        numel = sum(span.numel for tile in self.tiles for span in tile.spans)
        work = torch.empty(numel, dtype=torch.float32, device="cpu")
        for tile in self.tiles:
            for span in tile.blocks(BLOCK_NUMEL):
                work[span.in_fragment] = self.of(tile, span)
        return work


@dataclass(frozen=True, slots=True)
class Received:
    """The values for an install."""

    rule: str
    published: Tensor
    base: Tensor | None = None
    accepted: Tensor | Accepted | None = None

    def each(self, change: Callable[[Tensor], Tensor]) -> Received:
        """Apply a function to each tensor."""
        base, accepted = None if self.base is None else change(self.base), self.accepted
        if isinstance(accepted, Accepted):
            accepted = replace(
                accepted, files=[replace(e, raw=change(e.raw)) for e in accepted.files]
            )
        elif accepted is not None:
            accepted = change(accepted)
        return Received(self.rule, change(self.published), base, accepted)

    def flat(self) -> tuple[Tensor, Tensor | None, Tensor | None]:
        """`published`, `base` and `accepted` for the whole fragment."""
        accepted = self.accepted.flat() if isinstance(self.accepted, Accepted) else self.accepted
        return self.published, self.base, accepted

    def within(self, tile: Tile, span: TileSpan, like: Tensor) -> Received:
        """The values for a span, on the device of this parameter, and with `base` rounded to its
        dtype.
        """
        assert self.base is not None, "keep needs a base"
        at, accepted = span.in_fragment, self.accepted
        if accepted is not None:
            accepted = accepted.of(tile, span) if isinstance(accepted, Accepted) else accepted[at]
        part = Received(self.rule, self.published[at], self.base[at].to(like.dtype), accepted)
        return part.each(lambda tensor: tensor.to(like.device))


@dataclass(eq=False, slots=True)
class CutJob:
    """Copy this fragment at the next boundary, as cut `id`, after all installs."""

    fragment: int
    id: CutId
    withdrawn: bool = False


@dataclass(eq=False, slots=True)
class InstallJob:
    """Install this version at the next boundary. On a GPU, not before `ready` has completed."""

    fragment: int
    published: Published
    received: Received
    ready: Event | None = None
    withdrawn: bool = False


Job = CutJob | InstallJob


@dataclass(eq=False, slots=True)
class TakenCut:
    """A copy of a fragment. The loop makes it, and the driver keeps it until its fate is known."""

    job: CutJob
    staging: Staging | None
    """The copied values. None once they are encoded or no longer needed."""
    base: Published
    """The version that was installed when the copy was made."""
    payload: list[TileFile] | None = None
    """The encoded tiles."""
    wanted: bool = True
    tried: bool = False
    """Whether an upload was already attempted, in which case the syncer may have some tiles."""
    lock: threading.Lock = field(default_factory=threading.Lock)


@dataclass(frozen=True, slots=True)
class CarriedOut:
    """What was done at a boundary, and which jobs have to wait."""

    cuts: tuple[TakenCut, ...] = ()
    installs: tuple[InstallJob, ...] = ()
    left: tuple[Job, ...] = ()


class DriversModel(ABC):
    """The model as the driver sees it, even if this process has only a part of it."""

    def __init__(self, layout: Layout, dtypes: Mapping[str, torch.dtype]):
        self.layout = layout
        self.dtypes = dtypes

    @torch.no_grad()
    def to_upload(self, tile: Tile, copied: Tensor, base: Tensor) -> Tensor:
        """Turn a tile of a copy into an upload, in place: parameters as differences from `base`,
        buffers as values.

        If a buffer didn't change, the published value is sent, because a bf16 model only holds a
        rounded copy of it.
        """
        for span in tile.blocks(BLOCK_NUMEL):
            now, published = copied[span.in_fragment], base[span.in_fragment]
            held = published.to(self.dtypes[span.piece.name])
            if tile.is_buffer:
                now.copy_(torch.where(now == held, published, now))
            else:
                now.sub_(held)
        return packed(tile, copied)

    @abstractmethod
    def give_back(self, staging: Staging) -> None:
        """Take back a copy's memory, once the copy is no longer needed."""

    def bring(self, received: Received) -> tuple[Received, Event | None]:
        """Start moving an install's values to the model's device. The returned event marks their
        arrival, and is None if nothing has to move.
        """
        return received, None

    @abstractmethod
    def snapshot(self, fragment: int) -> Tensor:
        """The current values of a fragment, in host memory."""


class ModelAccess(DriversModel):
    """The tensors of a model in this process. They are looked up anew for each use."""

    def __init__(self, layout: Layout, tensors: Mapping[str, Tensor]):
        super().__init__(layout, {name: tensor.dtype for name, tensor in tensors.items()})
        self.tensors = tensors
        self.device = next(iter(self.tensors.values())).device
        self._largest = max(fragment.numel for fragment in layout.fragments)
        self._free: deque[Staging] = deque()
        self._side: torch.cuda.Stream | None = None
        self.held: dict[int, Published] = {}
        """The installed version of each fragment. Only the training thread may use this."""
        self.refresh: Callable[[Sequence[str]], None] | None = None
        """If the tensors are only copies of the trained ones, this updates the named copies."""
        self.after_write: Callable[[], None] = lambda: None
        """Called after the tensors have been changed."""
        self.installing: Callable[[int], AbstractContextManager[None]] = lambda _: nullcontext()
        """Each install of a fragment happens inside this block."""
        self._initial: dict[int, Tensor] = {}
        """Host copies for `snapshot`, if only the training thread may use the device."""

    def prepare(self) -> None:
        """Allocate the memory that boundaries need."""
        # Fill the memory now. Otherwise the OS allocates its pages during a step, which is slow.
        for _ in range(CUTS_AT_ONCE):
            staging = Staging(self._largest, self.device)
            staging.host.fill_(0.0)
            self.give_back(staging)
        if self.device.type == "cuda":
            self._side = torch.cuda.Stream(self.device)  # type: ignore[no-untyped-call]
        elif self.device.type != "cpu":  # MPS can abort the process if two threads use it
            self._initial = {at: self.snapshot(at) for at in range(self.layout.num_fragments)}

    # ------------------------------------------------------------ in the training thread

    def carry_out(self, jobs: Sequence[Job]) -> CarriedOut:
        """Do the installs, then the cuts. If an install has to wait, so does its fragment's cut."""
        if self.refresh is not None and jobs:
            fragments = [self.layout.fragments[number] for number in {job.fragment for job in jobs}]
            self.refresh(sorted({piece.name for each in fragments for piece in each.pieces}))
        installs: list[InstallJob] = []
        cuts: list[TakenCut] = []
        left: list[Job] = []
        measured: dict[int, Tensor | None] = {}
        for job in sorted(jobs, key=lambda job: isinstance(job, CutJob)):
            if any(each.fragment == job.fragment for each in left):
                left.append(job)
            elif isinstance(job, CutJob):
                staging = self._free.pop() if self._free else Staging(self._largest, self.device)
                buffers = measured.get(job.fragment)
                staging.copy(self.layout, job.fragment, self.tensors, self._side, buffers)
                cuts.append(TakenCut(job, staging, self.held[job.fragment]))
            elif has_passed(job.ready):
                with self.installing(job.fragment):
                    measured[job.fragment] = self._install(job)
                installs.append(job)
            else:
                left.append(job)
        if installs:
            self.after_write()
        return CarriedOut(tuple(cuts), tuple(installs), tuple(left))

    @torch.no_grad()
    def _install(self, job: InstallJob) -> Tensor | None:
        """Install a version. Returns the buffers' previous values, if there are any."""
        received, pieces = job.received, rows_of(self.layout, job.fragment, self.tensors)
        buffers = [rows.flatten().float() for piece, rows in pieces if piece.is_buffer]
        measured = torch.cat(buffers) if buffers else None
        flats = {piece: rows.detach().reshape(-1) for piece, rows in pieces}
        block_numel = BLOCK_NUMEL if self.device.type == "cpu" else self.layout.tile_numel
        for tile in self.layout.tiles[job.fragment]:
            for span in tile.blocks(block_numel):
                target = flats[span.piece].narrow(0, span.start - span.piece.offset, span.numel)
                if received.rule == "set" or tile.is_buffer:
                    target.copy_(received.published[span.in_fragment])
                else:
                    target.copy_(receive_(target.float(), received.within(tile, span, target)))
        for piece, rows in pieces:
            if not rows.is_contiguous():  # then `reshape` may have made a copy
                rows.copy_(flats[piece].view(rows.shape))
        self.held[job.fragment] = job.published
        self._initial.pop(job.fragment, None)
        if job.ready is not None:
            received.each(self._note_use)
        return measured

    def _note_use(self, tensor: Tensor) -> Tensor:
        """Its memory was allocated on the side stream: tell torch that this stream uses it too."""
        if tensor.is_cuda:
            tensor.record_stream(torch.cuda.current_stream(self.device))
        return tensor

    @contextmanager
    def showing(self, versions: Mapping[int, Tensor]) -> Iterator[None]:
        """Temporarily give the model these values. Its own values are kept in host memory, because
        the device may have no room for a second model.
        """
        own = {name: tensor.detach().to("cpu", copy=True) for name, tensor in self.tensors.items()}
        for fragment, values in versions.items():
            scatter_(self.layout, fragment, values, self.tensors)
        self.after_write()
        try:
            yield
        finally:
            with torch.no_grad():
                for name, tensor in self.tensors.items():
                    tensor.copy_(own[name])
            self.after_write()

    # ------------------------------------------------------------ in the driver

    def give_back(self, staging: Staging) -> None:
        """Keep the memory for the next cut."""
        self._free.append(staging)

    def bring(self, received: Received) -> tuple[Received, Event | None]:
        """See `DriversModel`."""
        if len(received.published) <= self.layout.tile_numel:  # spare the training thread that
            received = Received(received.rule, *received.flat())
        if self._side is None:
            return super().bring(received)
        ready = new_event()
        with on_stream(self._side):
            there = received.each(lambda t: t.pin_memory().to(self.device, non_blocking=True))
            ready.record(self._side)
        return there, ready

    def snapshot(self, fragment: int) -> Tensor:
        """A fragment's current values in host memory. Don't call it while the model trains."""
        if (initial := self._initial.get(fragment)) is not None:
            return initial
        return gather(self.layout, fragment, self.tensors).cpu()


Event = torch.cuda.Event


def new_event() -> Event:
    """Create a CUDA event."""
    return Event()  # type: ignore[no-untyped-call]


@contextmanager
def on_stream(stream: torch.cuda.Stream) -> Iterator[None]:
    """Queue work on this stream, from any thread."""
    # A new thread is on GPU 0, and leaving `torch.cuda.stream` alone would open a context there.
    with torch.cuda.device(stream.device), torch.cuda.stream(stream):
        yield


def has_passed(event: Event | None) -> bool:
    """Whether this CUDA event has completed. True for None."""
    return event is None or bool(event.query())  # type: ignore[no-untyped-call]


class Staging:
    """One buffer for a fragment of at most `numel` values."""

    def __init__(self, numel: int, device: torch.device):
        is_cuda = device.type == "cuda"
        self.host = torch.empty(numel, dtype=torch.float32, device="cpu", pin_memory=is_cuda)
        """The copy in host memory, complete once `values` returns."""
        self._there = torch.empty_like(self.host, device=device) if is_cuda else self.host
        self._done = new_event() if is_cuda else None
        self._numel = 0

    def copy(
        self,
        layout: Layout,
        fragment: int,
        tensors: Mapping[str, Tensor],
        side: torch.cuda.Stream | None,
        buffers: Tensor | None = None,
    ) -> None:
        """Copy the fragment. If `buffers` is given, it replaces the buffers' values in the copy.

        On a GPU this only queues the copy on the current stream.
        """
        self._numel = layout.fragments[fragment].numel
        if self._done is not None:  # if nobody read the last copy, it may still be on its way
            torch.cuda.current_stream(self._there.device).wait_event(self._done)
        copied = gather(layout, fragment, tensors, out=self._there[: self._numel])
        if buffers is not None:
            copied[-len(buffers) :] = buffers
        if self._done is None:
            return
        assert side is not None, "a model on a GPU has a side stream"
        side.wait_stream(torch.cuda.current_stream(copied.device))
        with on_stream(side):
            self.host[: self._numel].copy_(copied, non_blocking=True)
            self._done.record(side)

    def values(self) -> Tensor:
        """The copy in host memory. Waits for the device, so keep it off the training thread."""
        if self._done is not None:
            self._done.synchronize()
        return self.host[: self._numel]


@torch.no_grad()
def receive_(theta: Tensor, received: Received) -> Tensor:
    """Install a version in `theta`, in place."""
    match received.rule:
        case "set":
            return theta.copy_(received.published)
        case "keep":
            assert received.base is not None, "keep needs a base"
            theta.sub_(received.base)
            if received.accepted is not None:
                assert isinstance(received.accepted, Tensor), "`within` has decoded it"
                theta.sub_(received.accepted)
            return theta.add_(received.published)
        case _:
            raise AssertionError(f"there is no receipt rule {received.rule!r}")
