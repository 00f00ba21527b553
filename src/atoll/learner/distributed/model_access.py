"""Reads and writes the model's tensors between two optimizer steps, for cuts and installs.

A *cut* copies a fragment (a group of the model's tensors) for upload, and an *install* writes a
merged version of it. Each value is *owned* by one of the site's processes, in ranges called
*slices* (`division.py`). Under DDP, a process also *holds* replicas of the others' slices.

This runs in the training thread, so it goes over the values only once and never waits for a GPU:

    install   `shard.py` has already decoded the new version into a `FragmentBuffer` on the
              device. The buffer is added to the model, or copied into it
    cut       the fragment is copied into a buffer. The copy runs on a side stream during the
              next forward and backward pass, which don't change the parameters. Only the next
              optimizer step waits for it, on the device

If the device has room for few buffers, cuts get one more in pinned host memory. If no buffer is
free, the next operation waits in the background.

All memory is allocated while joining. That includes the backup that `use_published` needs, so
that a site doesn't run out of memory at its first evaluation.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from itertools import accumulate
from typing import NamedTuple

import torch
from torch import Event, Tensor

from atoll.core.arithmetic import round_up
from atoll.learner.distributed.buffer_pool import BufferPool, FragmentBuffer
from atoll.learner.distributed.devices import HOST, on_stream, side_stream, training_stream
from atoll.learner.distributed.division import Division, Slice
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.shard import ModelShard, Staging
from atoll.learner.distributed.weights import Weights
from atoll.tensors.needs import MAX_BUFFERS, num_buffers
from atoll.tensors.raw_bytes import private_floats

SLICE_ALIGN_BYTES = 16
"""Slices are aligned in a buffer, so that it can be viewed in any dtype."""


class FragmentCopy(NamedTuple):
    """The fragment and the buffer of one cut or install."""

    fragment: int
    buffer: FragmentBuffer
    adds: bool = False
    """For an install: whether the buffer is added to the model's values, or replaces them."""


class ModelAccess:
    """This process's tensors of the model, and the buffers through which they are read and
    written.
    """

    def __init__(self, division: Division, weights: Weights, ranks: Ranks | Alone):
        self.layout, self.tensors, self.division = division.layout, weights, division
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
        self.dtypes = {name: tensor.dtype for name, tensor in weights.items()}
        numels = Counter[torch.device]()
        for tensor in weights.values():
            numels[tensor.device] += tensor.numel()
        self.device = numels.most_common(1)[0][0]
        """The device that has most of the model."""
        sides = {device: side_stream(device) for device in numels}
        self._side_streams = {device: side for device, side in sides.items() if side is not None}
        """For each GPU, a side stream, whose copies overlap with training."""
        self.side = self._side_streams.get(self.device)
        """The stream on which other threads use the buffers; None without a GPU."""
        self.own_bytes = [self._offsets(fragment)[-1] for fragment in fragments]
        """For each fragment, the size of the slices that this process owns."""
        self.buffer_bytes = max(self.own_bytes)
        """The size of each buffer."""
        self.num_held = numels.total()
        """How many of the model's values this process has, including replicas."""
        self.num_buffers = num_buffers(self.buffer_bytes, self.num_held)
        """How many buffers are on the device."""
        self._backup: list[Staging] = []
        """For each fragment, host memory in which `use_published` saves the model's values."""
        self._num_open_blocks = 0
        """How many `use_published` blocks are open."""
        self.pool = BufferPool()
        """The buffers that no operation is using. `allocate` fills it."""
        self._pending_copies: list[tuple[torch.device, Event]] = []
        """Copies that may still be reading the parameters."""
        self.overlaps = False
        """Whether every optimizer calls `before_writing`. Only then can copies overlap with
        training."""
        self.refresh: Callable[[Sequence[str]], None] | None = None
        """If the tensors are only copies of the trained ones, this updates the named copies."""
        self.installing: Callable[[int], AbstractContextManager[None]] = lambda _: nullcontext()
        """Given a fragment, returns a context manager inside which that fragment is installed."""

    def allocate(self) -> None:
        """Allocate the buffers. Raises ValueError if the device is too full."""
        has_gpu = self.side is not None
        for _ in range(self.num_buffers):
            raw = self._new_buffer(self.device if has_gpu else HOST, pin_memory=False)
            if self.side is not None:
                raw.record_stream(self.side)
            self.pool.add(FragmentBuffer(raw, is_for_installs=True))
        if self.num_buffers < MAX_BUFFERS:  # add one on the host; with a GPU, only for cuts
            raw = self._new_buffer(HOST, pin_memory=has_gpu)
            self.pool.add(FragmentBuffer(raw, is_for_installs=not has_gpu))
        if self.side is not None:
            self.side.wait_stream(training_stream(self.device))
        self._backup = self._new_backup()

    def _new_buffer(self, device: torch.device, pin_memory: bool) -> Tensor:
        """Allocate a buffer. Zeroing it makes the OS provide its pages now, and not during a
        step.
        """
        try:
            return torch.zeros(
                self.buffer_bytes, dtype=torch.uint8, device=device, pin_memory=pin_memory
            )
        except torch.OutOfMemoryError as error:
            self.pool.clear()
            raise ValueError(
                f"{device} is too full: Atoll needs {self.num_buffers} buffers of "
                f"{self.buffer_bytes / 1e9:.2f} GB there. Free that much, shard the model over "
                "more devices, or start the run with more fragments ([protocol] P)"
            ) from error

    @torch.inference_mode(False)  # inference tensors are read-only outside inference mode
    def _new_backup(self) -> list[Staging]:
        backup = []
        for fragment, num_bytes in enumerate(self.own_bytes):
            # Four bytes per float. `SLICE_ALIGN_BYTES` makes the size divisible by that.
            raw = private_floats(num_bytes // 4).zero_().view(torch.uint8)
            backup.append(self.staging(FragmentBuffer(raw, is_for_installs=False), fragment))
        return backup

    def release(self) -> None:
        """Free the backup after the learner has left, because another learner may join."""
        self._backup = []

    # ------------------------------------------------------------ in any thread

    def staging(self, buffer: FragmentBuffer, fragment: int) -> Staging:
        """Views of a buffer, one for each slice of a fragment that this process owns."""
        if fragment not in buffer.views:
            views = {}
            # Not strict: the offsets end with the total size.
            for slice_, start in zip(self.slices[fragment], self._offsets(fragment), strict=False):
                dtype = self.dtypes[slice_.name]
                views[slice_] = buffer.raw[start : start + slice_.numel * dtype.itemsize].view(
                    dtype
                )
            buffer.views[fragment] = views
        return buffer.views[fragment]

    def _offsets(self, fragment: int) -> list[int]:
        """Where each own slice starts in a buffer, in bytes, followed by the total size."""
        sizes = (
            slice_.numel * self.dtypes[slice_.name].itemsize for slice_ in self.slices[fragment]
        )
        return [0, *accumulate(round_up(size, SLICE_ALIGN_BYTES) for size in sizes)]

    # ------------------------------------------------------------ in the training thread

    def before_writing(self, *_: object) -> None:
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
        for cut in cuts:  # copy the statistics first, because an install overwrites them
            self._copy_out(cut, statistics=True)
        for install in installs:
            with self.installing(install.fragment):
                values = self.staging(install.buffer, install.fragment).items()
                self._write(install.fragment, values, install.adds)
        if installs:
            self._after_write(install.fragment for install in installs)
        # The side streams copy the parameters once the step and the installs have run.
        for device, side in self._side_streams.items():
            side.wait_stream(training_stream(device))
        for cut in cuts:
            self._copy_out(cut, statistics=False)
        events = [(device, side.record_event()) for device, side in self._side_streams.items()]
        self._pending_copies = list(events) if cuts else []
        if not self.overlaps:
            self.before_writing()
        return [event for _, event in events]

    def _copy_out(self, cut: FragmentCopy, statistics: bool) -> None:
        """Copy a fragment's parameters into the cut's buffer. With `statistics`, copy the tensors
        from `register_buffer` instead, such as BatchNorm's running mean.
        """
        for slice_, target in self.staging(cut.buffer, cut.fragment).items():
            if slice_.span.piece.is_buffer != statistics:
                continue
            tensor = self._tensor(slice_.name)
            source = tensor.reshape(-1)[slice_.start : slice_.stop]
            side = self._side_streams.get(tensor.device)
            if side is None:  # not on a GPU
                target.copy_(source)
            elif statistics or not tensor.is_contiguous():
                # This copy can't overlap with training: the forward pass changes statistics, and
                # `reshape` may have queued a copy just now.
                target.copy_(source, non_blocking=True)
                side.wait_stream(training_stream(tensor.device))
            else:
                with on_stream(side):
                    target.copy_(source, non_blocking=True)
                source.record_stream(side)  # in case the model is moved meanwhile

    def _write(self, fragment: int, values: Iterable[tuple[Slice, Tensor]], adds: bool) -> None:
        """Write the slices that this process owns, and broadcast replicated slices from their
        owners. With `adds`, `values` are added to the parameters. Statistics are always replaced.
        """
        tensors = {slice_.name: self._tensor(slice_.name) for slice_ in self._held_slices[fragment]}
        flats = {name: tensor.reshape(-1) for name, tensor in tensors.items()}
        for slice_, value in values:
            target = flats[slice_.name][slice_.start : slice_.stop]
            if adds and not slice_.span.piece.is_buffer:
                target.add_(value.to(target.device))
            else:
                target.copy_(value)
        for slice_ in self._held_slices[fragment]:
            if len(slice_.team) > 1:
                self._ranks.broadcast(
                    flats[slice_.name][slice_.start : slice_.stop], slice_.owner, slice_.team
                )
        for name, tensor in tensors.items():
            if not tensor.is_contiguous():  # then `reshape` may have made a copy
                tensor.copy_(flats[name].view(tensor.shape))

    def _tensor(self, name: str) -> Tensor:
        """This process's part of a tensor. Raises ValueError if its size has changed."""
        tensor, numel = self.tensors[name], self.division.boxes[self._ranks.rank][name].numel
        if tensor.numel() != numel:
            raise ValueError(f"{name} has {tensor.numel()} values, but had {numel} when it joined")
        return tensor.detach()

    def names_in(self, fragments: Iterable[int]) -> list[str]:
        """The names of the tensors that have values in these fragments."""
        return sorted(
            {piece.name for index in fragments for piece in self.layout.fragments[index].pieces}
        )

    def _after_write(self, fragments: Iterable[int]) -> None:
        """Update the copies that the forward pass uses, such as FSDP's gathered parameters."""
        self.tensors.update_model(self.names_in(fragments), self.division.boxes)

    @contextmanager
    def use_published(self, shard: ModelShard) -> Iterator[None]:
        """Load the published (last merged) values into the model for this block, as for an
        evaluation, and restore the model's own values afterwards. The backup is in host memory,
        because the device may have no room for a second copy.

        Two blocks may overlap without being nested. `Site.close` uses that to send the learner's
        own work, and still end up with the values that the trainer wants to save:

                             model afterwards        backup afterwards
            first begins     published               own
            second begins    unchanged: "to save"    own
            first ends       own                     to save
            second ends      to save
        """
        self._backup = self._backup or self._new_backup()
        backup = self._backup  # `release` may drop the attribute during the block
        is_first_block = self._num_open_blocks == 0
        if is_first_block:
            for staging in backup:
                for slice_, target in staging.items():
                    target.copy_(self._model_values(slice_))
            self._overwrite_model(shard.slices)
        self._num_open_blocks += 1
        has_failed = True
        try:
            yield
            has_failed = False
        finally:
            self._num_open_blocks -= 1
            is_last_block = self._num_open_blocks == 0
            # Writing runs collectives, so skip it unless the barrier finds the other processes.
            if is_last_block and self._ranks.barrier(has_failed):
                self._overwrite_model(lambda fragment: backup[fragment].items())
            elif is_first_block and not is_last_block and self._ranks.barrier(has_failed):
                self._overwrite_model(lambda fragment: self._swap_with_backup(backup[fragment]))

    @torch.no_grad()
    def _overwrite_model(self, values_of: Callable[[int], Iterable[tuple[Slice, Tensor]]]) -> None:
        """Overwrite the whole model. `values_of` gives the new values of a fragment's slices."""
        fragments = range(self.layout.num_fragments)
        self.before_writing()
        for fragment in fragments:
            self._write(fragment, values_of(fragment), adds=False)
        self._after_write(fragments)

    def _swap_with_backup(self, backup: Staging) -> Iterator[tuple[Slice, Tensor]]:
        """Yield the backed-up values, and put the model's current values into the backup
        instead.
        """
        for slice_, memory in backup.items():
            earlier = memory.clone()
            memory.copy_(self._model_values(slice_))
            yield slice_, earlier

    def _model_values(self, slice_: Slice) -> Tensor:
        return self._tensor(slice_.name).reshape(-1)[slice_.start : slice_.stop]
