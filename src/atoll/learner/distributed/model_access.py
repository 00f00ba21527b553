"""Reads and writes the model's tensors between two optimizer steps, for cuts and installs.

A *cut* copies a fragment (a group of the model's tensors) for upload, and an *install* writes a
merged version of it. Each value is *owned* by one of the site's processes, in ranges called
*slices* (`division.py`). Under DDP, a process also *holds* replicas of the others' slices. A
slice's *team* is the ranks that hold it. Tensors from `register_buffer`, such as BatchNorm's
running mean, are called *statistics* here, because a *buffer* is memory for a fragment's copy.

This runs in the training thread, so it goes over the values only once and never waits for a GPU:

    install   the new version has already been decoded into a buffer (`buffer_pool.py`). The
              buffer is added to the model, or copied into it
    cut       the fragment is copied into a buffer. The copy runs on a side stream during the
              next forward and backward pass, which don't change the parameters. Only the next
              optimizer step waits for it, on the device (`before_writing`)
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple

import torch
from torch import Event, Tensor

from atoll.core.arithmetic import ceil_div
from atoll.learner.distributed.buffer_pool import BufferPool, FragmentBuffer
from atoll.learner.distributed.devices import HOST, on_stream, side_stream, training_stream
from atoll.learner.distributed.division import Division, Slice
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.weights import Weights


class FragmentCopy(NamedTuple):
    """The fragment and the buffer of one cut or install."""

    fragment: int
    buffer: FragmentBuffer
    adds: bool = False
    """For an install: whether the buffer is added to the model's values, or replaces them."""


class ModelAccess:
    """This process's part of the model. Only the training thread may read or write it."""

    def __init__(self, division: Division, weights: Weights, ranks: Ranks | Alone):
        self.layout, self.division = division.layout, division
        self.weights = weights
        """This process's pieces of the tensors."""
        self._ranks = ranks
        fragments = range(division.layout.num_fragments)
        self._held_slices = [
            [slice_ for slice_ in division.of_fragment(fragment) if ranks.rank in slice_.team]
            for fragment in fragments
        ]
        """For each fragment, the slices that this process has in its model, whoever owns them."""
        self.slices = [
            [slice_ for slice_ in held if slice_.owner == ranks.rank] for held in self._held_slices
        ]
        """For each fragment, the slices that this process owns."""
        self.portions = division.portions(ranks.rank)
        """For each fragment, the blocks of its tiles in which this process owns values."""
        numels = Counter[torch.device]()
        for tensor in weights.tensors():
            numels[tensor.device] += tensor.numel()
        self.device = max(numels, key=numels.__getitem__, default=HOST)
        """The device that has most of the model."""
        sides = {device: side_stream(device) for device in numels}
        self._side_streams = {device: side for device, side in sides.items() if side is not None}
        """For each GPU, a side stream, whose copies overlap with training."""
        self.side_stream = self._side_streams.get(self.device)
        """The stream on which other threads use the buffers; None without a GPU."""
        self.dtypes = weights.dtypes
        self.num_held = numels.total()
        """How many of the model's values this process has, including replicas."""
        self.pool = BufferPool(self.slices, self.dtypes, self.num_held)
        self._pending_copies: list[tuple[torch.device, Event]] = []
        """Copies that may still be reading the parameters."""

        # The learner sets these three after construction.
        self.overlaps = False
        """Whether every optimizer calls `before_writing`. Only then can copies overlap with
        training."""
        self.refresh: Callable[[Sequence[str]], None] | None = None
        """If the tensors are only copies of the trained ones, as with JAX, this updates them."""
        self.installing: Callable[[int], AbstractContextManager[None]] = lambda _: nullcontext()
        """Returns the context manager that wraps a fragment's install, for `SpotChecks`."""

    def before_writing(self) -> None:
        """Make the training stream wait for the cuts that may still be reading the parameters."""
        while self._pending_copies:
            device, event = self._pending_copies.pop()
            training_stream(device).wait_event(event)

    @torch.no_grad()
    def carry_out(
        self, cuts: Sequence[FragmentCopy], installs: Sequence[FragmentCopy]
    ) -> list[Event]:
        """Do the installs, then the cuts. The buffers are in use until the returned events
        complete.
        """
        self.before_writing()
        if self.refresh is not None:
            fragments = [cut.fragment for cut in cuts] + [install.fragment for install in installs]
            self.refresh(self.names_in(fragments))
        for cut in cuts:  # first, because an install overwrites the statistics
            self._copy_statistics(cut)
        for install in installs:
            with self.installing(install.fragment):
                self._write(install.fragment, self._buffer_views(install), install.adds)
        if installs:
            self._update_forward_copies(install.fragment for install in installs)
        # The side streams copy the parameters once the step and the installs have run.
        for device, side in self._side_streams.items():
            side.wait_stream(training_stream(device))
        for cut in cuts:
            self._copy_parameters(cut)
        events = [(device, side.record_event()) for device, side in self._side_streams.items()]
        self._pending_copies = list(events) if cuts else []
        if not self.overlaps:
            self.before_writing()
        return [event for _, event in events]

    def _buffer_views(self, copy: FragmentCopy) -> Iterable[tuple[Slice, Tensor]]:
        """Each slice of the fragment that this process owns, with its part of the buffer."""
        return self.pool.staging(copy.buffer, copy.fragment).items()

    def _copy_statistics(self, cut: FragmentCopy) -> None:
        """Copy a fragment's statistics into the cut's buffer."""
        for slice_, target in self._buffer_views(cut):
            if slice_.is_statistic:
                self._copy_out(slice_, target, may_overlap=False)  # the forward pass changes them

    def _copy_parameters(self, cut: FragmentCopy) -> None:
        """Copy a fragment's parameters into the cut's buffer."""
        for slice_, target in self._buffer_views(cut):
            if not slice_.is_statistic:
                self._copy_out(slice_, target, may_overlap=True)

    def _copy_out(self, slice_: Slice, target: Tensor, may_overlap: bool) -> None:
        """Copy a slice to `target`. With `may_overlap`, use the side stream if possible."""
        tensor, source = self.weights.tensor(slice_.name, slice_.box), self.read(slice_)
        side = self._side_streams.get(tensor.device)
        if side is None:  # not on a GPU
            target.copy_(source)
        elif may_overlap and tensor.is_contiguous():  # otherwise `read` may have queued a copy
            with on_stream(side):
                target.copy_(source, non_blocking=True)
            source.record_stream(side)  # in case the model is moved meanwhile
        else:
            target.copy_(source, non_blocking=True)
            side.wait_stream(training_stream(tensor.device))

    def _write(self, fragment: int, values: Iterable[tuple[Slice, Tensor]], adds: bool) -> None:
        """Write the slices that this process owns, and broadcast replicated slices from their
        owners. With `adds`, `values` are added to the parameters. Statistics are always replaced.
        """
        held = self._held_slices[fragment]
        keys = {(slice_.name, slice_.box) for slice_ in held}
        tensors = {key: self.weights.tensor(*key) for key in keys}
        flats = {key: tensor.reshape(-1) for key, tensor in tensors.items()}

        def view_of(slice_: Slice) -> Tensor:
            return flats[slice_.name, slice_.box][slice_.start : slice_.stop]

        for slice_, value in values:
            target = view_of(slice_)
            if adds and not slice_.is_statistic:
                target.add_(value.to(target.device))
            else:
                target.copy_(value)
        for slice_ in held:
            if len(slice_.team) > 1:
                self._ranks.broadcast(view_of(slice_), slice_.owner, slice_.team)
        for key, tensor in tensors.items():
            if not tensor.is_contiguous():  # then `reshape` may have made a copy
                tensor.copy_(flats[key].view(tensor.shape))

    def names_in(self, fragments: Iterable[int]) -> list[str]:
        """The names of the tensors that have values in these fragments."""
        return sorted(
            {piece.name for index in fragments for piece in self.layout.fragments[index].pieces}
        )

    def _update_forward_copies(self, fragments: Iterable[int]) -> None:
        """Update the copies that the forward pass uses, such as FSDP's gathered parameters."""
        self.weights.update_model(self.names_in(fragments))

    @torch.no_grad()
    def overwrite(self, values_of: Callable[[int], Iterable[tuple[Slice, Tensor]]]) -> None:
        """Overwrite the whole model. `values_of` gives the new values of a fragment's slices."""
        fragments = range(self.layout.num_fragments)
        self.before_writing()
        for fragment in fragments:
            self._write(fragment, values_of(fragment), adds=False)
        self._update_forward_copies(fragments)

    def read(self, slice_: Slice) -> Tensor:
        """The model's current values of a slice, flattened."""
        tensor = self.weights.tensor(slice_.name, slice_.box)
        if tensor.is_contiguous():
            return tensor.view(-1)[slice_.start : slice_.stop]
        # `reshape` may copy, so leave out the rows that the slice doesn't need.
        row_numel = tensor.numel() // len(tensor)
        first_row, start = divmod(slice_.start, row_numel)
        rows = tensor[first_row : ceil_div(slice_.stop, row_numel)]
        return rows.reshape(-1)[start : start + slice_.numel]
