"""What happens to the model between two steps: one pass over the values of each job.

The training thread does this, and never waits for a device. `shard.py` has prepared an install in a
`Room` on the device, which is added to the model. A cut is copied to a room too. If the device has
few, there is one more for cuts in pinned host memory. The copy runs on a side stream during the
next forward and backward pass, which don't change the parameters. Only the next optimizer step
waits for it, on the device.

All rooms are allocated while joining. If none is free, the next job waits in the background. The
memory for `showing` is taken then too, so that a site doesn't fail at its first evaluation.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Event, Tensor

from atoll.core.arithmetic import round_up
from atoll.learner.island.devices import HOST, on_stream, side_stream, training_stream
from atoll.learner.island.division import Division, Slice
from atoll.learner.island.ranks import Alone, Ranks
from atoll.learner.island.shard import ModelShard, Staging
from atoll.learner.island.weights import Weights
from atoll.tensors.raw_bytes import private_floats
from atoll.tensors.sizes import MAX_ROOMS, num_rooms


@dataclass(eq=False)
class Room:
    """Memory for this process's values of one fragment."""

    raw: Tensor
    is_for_installs: bool
    views: dict[int, Staging] = field(default_factory=dict)


class Move(NamedTuple):
    """A job, as far as the model is concerned. `rule` is "set" or "keep", and empty for a cut."""

    fragment: int
    rule: str
    room: Room


class ModelAccess:
    """The tensors of a model in this process."""

    def __init__(self, division: Division, weights: Weights, ranks: Ranks | Alone):
        self.layout, self.tensors, self.division = division.layout, weights, division
        self._ranks, fragments = ranks, range(division.layout.num_fragments)
        self._copied = [
            [each for each in division.of_fragment(at) if ranks.rank in each.team]
            for at in fragments
        ]
        """Each fragment's slices of which this process has a copy."""
        self.slices = [[e for e in each if e.owner == ranks.rank] for each in self._copied]
        """Those that it owns."""
        self.dtypes = {name: tensor.dtype for name, tensor in weights.items()}
        numels = Counter[torch.device]()
        for tensor in weights.values():
            numels[tensor.device] += tensor.numel()
        self.device = numels.most_common(1)[0][0]
        self._sides = {device: side for device in numels if (side := side_stream(device))}
        self.side = self._sides.get(self.device)
        """The stream on which other threads use the rooms."""
        self.own_bytes = [self._offsets(at)[-1] for at in fragments]
        """The size of each fragment's slices that this process owns."""
        self.room_bytes, self.num_held = max(self.own_bytes), numels.total()
        self.num_rooms = num_rooms(self.room_bytes, self.num_held)
        """How many are on the device."""
        self.num_host_rooms = int(self.num_rooms < MAX_ROOMS)
        self._aside: list[Staging] = []
        """For each fragment, where `showing` keeps the model's own values."""
        self._num_showing = 0
        self._free: list[Room] = []
        self._freed = threading.Condition()
        self._copying: list[tuple[torch.device, Event]] = []
        """Copies that may still be reading the parameters."""
        self.overlaps = False
        """Whether every optimizer calls `before_writing`. If not, copies can't overlap."""
        self.refresh: Callable[[Sequence[str]], None] | None = None
        """If the tensors are only copies of the trained ones, this updates the named copies."""
        self.installing: Callable[[int], AbstractContextManager[None]] = lambda _: nullcontext()
        """Each install of a fragment happens inside this block."""

    def allocate(self) -> None:
        """Allocate the rooms. Raises ValueError if the device is too full."""
        near = HOST if self.side is None else self.device
        for is_near in [True] * self.num_rooms + [False] * self.num_host_rooms:
            device, pins = (near, False) if is_near else (HOST, self.side is not None)
            try:  # with zeros, or the OS would allocate the pages during a step
                raw = torch.zeros(
                    self.room_bytes, dtype=torch.uint8, device=device, pin_memory=pins
                )
            except torch.OutOfMemoryError as error:
                self._free.clear()
                raise ValueError(
                    f"{device} is too full: Atoll needs {self.num_rooms} buffers of "
                    f"{self.room_bytes / 1e9:.2f} GB there. Free that much, shard the model over "
                    "more devices, or start the run with more fragments ([protocol] P)"
                ) from error
            if self.side is not None and is_near:
                raw.record_stream(self.side)
            self._free.append(Room(raw, is_near or self.side is None))
        if self.side is not None:
            self.side.wait_stream(training_stream(self.device))
        self._aside = self._new_aside()

    @torch.inference_mode(False)  # or nothing could be copied there outside that mode
    def _new_aside(self) -> list[Staging]:
        aside = []
        for fragment, num_bytes in enumerate(self.own_bytes):
            raw = private_floats(num_bytes // 4).zero_().view(torch.uint8)
            aside.append(self.staging(Room(raw, is_for_installs=False), fragment))
        return aside

    def release(self) -> None:
        """The learner has left: free the reserved memory, because another one may join."""
        self._aside = []

    # ------------------------------------------------------------ in any thread

    def take_room(self, for_install: bool, limit_s: float) -> Room | None:
        """A free room, or None after waiting for one. Cuts prefer the one on the host."""
        with self._freed:
            usable = [each for each in self._free if each.is_for_installs or not for_install]
            if not usable:
                self._freed.wait(limit_s)
                return None
            self._free.remove(room := min(usable, key=lambda each: each.is_for_installs))
            return room

    def wake_waiters(self) -> None:
        """Make `take_room` return now."""
        with self._freed:
            self._freed.notify_all()

    def give_back(self, room: Room) -> None:
        """Free a room that no stream uses any more."""
        with self._freed:
            self._free.insert(0, room)
            self._freed.notify()

    def staging(self, room: Room, fragment: int) -> Staging:
        """A room's memory for each slice of a fragment."""
        if fragment not in room.views:
            views = {}
            for each, at in zip(self.slices[fragment], self._offsets(fragment), strict=False):
                dtype = self.dtypes[each.name]
                views[each] = room.raw[at : at + each.numel * dtype.itemsize].view(dtype)
            room.views[fragment] = views
        return room.views[fragment]

    def _offsets(self, fragment: int) -> list[int]:
        sizes = (each.numel * self.dtypes[each.name].itemsize for each in self.slices[fragment])
        return [0, *accumulate(round_up(size, 16) for size in sizes)]

    # ------------------------------------------------------------ in the training thread

    def before_writing(self, *_: object) -> None:
        """Make what the loop queues next wait for the copies of the last boundary."""
        while self._copying:
            device, event = self._copying.pop()
            training_stream(device).wait_event(event)

    @torch.no_grad()
    def carry_out(self, moves: Sequence[Move]) -> list[Event]:
        """Do the installs, then the cuts. The rooms are in use until the events have completed."""
        self.before_writing()
        if self.refresh is not None:
            self.refresh(self._names(move.fragment for move in moves))
        cuts, installs = ([e for e in moves if bool(e.rule) == kind] for kind in (False, True))
        for move in cuts:  # installed buffers would say nothing about this learner's training
            self._copy_out(move, buffers=True)
        for move in installs:
            with self.installing(move.fragment):
                values = self.staging(move.room, move.fragment).items()
                self._write(move.fragment, values, adds=move.rule == "keep")
        if installs:
            self._changed(move.fragment for move in installs)
        for device, side in self._sides.items():
            side.wait_stream(training_stream(device))
        for move in cuts:
            self._copy_out(move, buffers=False)
        events = [(device, side.record_event()) for device, side in self._sides.items()]
        self._copying = list(events) if cuts else []
        if not self.overlaps:
            self.before_writing()
        return [event for _, event in events]

    def _copy_out(self, move: Move, buffers: bool) -> None:
        for each, target in self.staging(move.room, move.fragment).items():
            if each.span.piece.is_buffer != buffers:
                continue
            tensor = self._tensor(each.name)
            source, is_queued = (
                tensor.reshape(-1)[each.start : each.stop],
                tensor.device in self._sides,
            )
            # The forward pass changes buffers, and `reshape` may have queued a copy just now.
            side = (
                self._sides.get(tensor.device) if tensor.is_contiguous() and not buffers else None
            )
            with on_stream(side):
                target.copy_(source, non_blocking=is_queued)
            if side is not None:
                source.record_stream(side)  # in case the model is moved meanwhile
            elif is_queued:
                self._sides[tensor.device].wait_stream(training_stream(tensor.device))

    def _write(self, fragment: int, values: Iterable[tuple[Slice, Tensor]], adds: bool) -> None:
        """Write this process's slices, and exchange them with those that have the same box."""
        tensors = {each.name: self._tensor(each.name) for each in self._copied[fragment]}
        flats = {name: tensor.reshape(-1) for name, tensor in tensors.items()}
        for each, value in values:
            target = flats[each.name][each.start : each.stop]
            if adds and not each.span.piece.is_buffer:
                target.add_(value.to(target.device))
            else:
                target.copy_(value)
        for each in self._copied[fragment]:
            if len(each.team) > 1:
                self._ranks.spread(flats[each.name][each.start : each.stop], each.owner, each.team)
        for name, tensor in tensors.items():
            if not tensor.is_contiguous():  # then `reshape` may have made a copy
                tensor.copy_(flats[name].view(tensor.shape))

    def _tensor(self, name: str) -> Tensor:
        tensor, numel = self.tensors[name], self.division.boxes[self._ranks.rank][name].numel
        if tensor.numel() != numel:
            raise ValueError(f"{name} has {tensor.numel()} values, but had {numel} when it joined")
        return tensor.detach()

    def _names(self, fragments: Iterable[int]) -> list[str]:
        return sorted(
            {piece.name for at in fragments for piece in self.layout.fragments[at].pieces}
        )

    def _changed(self, fragments: Iterable[int]) -> None:
        self.tensors.changed(self._names(fragments), self.division.boxes)

    @contextmanager
    def showing(self, shard: ModelShard) -> Iterator[None]:
        """Temporarily give the model the published values. Each process keeps its own shard of the
        model in host memory, because the device may have no room for a second one.

        A second block may begin inside the first, and outlast it. Then the model has its own values
        in between, and ends with those that were shown (`trainers.close_with_merged_model`).
        """
        aside = self._aside = self._aside or self._new_aside()
        is_first = self._num_showing == 0
        if is_first:
            for staging in aside:
                for each, target in staging.items():
                    target.copy_(self._values(each))
            self._show(shard.slices)
        self._num_showing += 1
        has_failed = True
        try:
            yield
            has_failed = False
        finally:
            self._num_showing -= 1
            is_last = self._num_showing == 0
            if is_last and self._ranks.meet(has_failed):
                self._show(lambda fragment: aside[fragment].items())
            elif is_first and not is_last and self._ranks.meet(has_failed):
                self._show(lambda fragment: self._swapped(aside[fragment]))

    @torch.no_grad()
    def _show(self, values_of: Callable[[int], Iterable[tuple[Slice, Tensor]]]) -> None:
        fragments = range(self.layout.num_fragments)
        self.before_writing()
        for fragment in fragments:
            self._write(fragment, values_of(fragment), adds=False)
        self._changed(fragments)

    def _swapped(self, aside: Staging) -> Iterator[tuple[Slice, Tensor]]:
        """The values that were set aside. The model's take their place, one slice at a time."""
        for each, memory in aside.items():
            earlier = memory.clone()
            memory.copy_(self._values(each))
            yield each, earlier

    def _values(self, each: Slice) -> Tensor:
        return self._tensor(each.name).reshape(-1)[each.start : each.stop]
