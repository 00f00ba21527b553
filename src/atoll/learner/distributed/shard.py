"""Holds a process's shard of the published model, and does the arithmetic of cuts and installs.

The shard is the last installed version of the values that this process owns, in fp32 in host
memory. A *cut* (`encode`) computes the pseudo-gradient to upload. An *install* (`prepare`) brings
the `next` version from the syncer into the model, and may keep the local progress that isn't merged
yet. With `theta` for the model's current values and `published` for the shard:

    cut                          encode(theta - rounded(published))
    install                      theta <- rounded(next)
    install, keeping progress    theta <- theta + (rounded(next - accepted) - rounded(published))

`rounded` converts to the dtype of the model's tensor. Without it, a bf16 model's rounding error
would count as training. Differences are also taken in that dtype, which is exact for close values.
`accepted` is this learner's own work that the `next` version already contains. Everything except
the last addition is computed in advance, so the training thread goes over the values only once.

Module buffers, such as BatchNorm statistics, are measurements whose changes can't be added up:
differences from different versions could make a variance negative. So a pseudo-gradient contains
their values, and an install always overwrites them.

The shard is updated in place (`advance`) after the install, so there is never a second copy. This
module never touches the model: values are passed in and out in a `Staging`.

The model is divided as follows (`division.py`):

    fragment   the part of the model that one cut or install handles
    tile       the part of a fragment that is transferred as one file
    block      `ALIGN` (256) values of a tile. A *shared* block may have several owners
    slice      a range of one tensor that this process owns. `Placed` locates it in its portion
    portion    all blocks of a tile that contain this process's slices
    window     a cache-sized range of a portion. Values of other processes may lie between its
               slices: they are filled in, or skipped
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.core.arithmetic import round_up
from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.division import Placed, Portion, Slice
from atoll.learner.distributed.portion_files import Encoded
from atoll.tensors.codecs import decode_range, encode_range
from atoll.tensors.kernels import Kernels, change_of
from atoll.tensors.published import TileUpdate
from atoll.tensors.raw_bytes import private_floats
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile, sum_of_bits
from atoll.tensors.tiles import ALIGN

WINDOW_NUMEL = 1 << 20
"""The most values in one kernel call: few enough for the CPU's cache, and enough to make the Python
overhead negligible."""

Staging = Mapping[Slice, Tensor]
"""Flat memory for each slice of a fragment, in the dtype of its tensor, on any device."""
Dtypes = Mapping[str, torch.dtype]


class NotFiniteError(ValueError):
    """A tensor has infinite or NaN values."""


@dataclass(frozen=True, slots=True)
class _Overlap:
    """The values that a slice and a window have in common, and their indices in each."""

    owned: Slice
    """Atoll's slice of a tensor. The two other fields are Python slices or index tensors."""
    in_slice: slice
    in_window: slice | Tensor
    """A tensor of indices if other processes' values lie in between."""


class _Window(NamedTuple):
    """Consecutive blocks of a portion that one kernel call processes. Their tensors have the same
    dtype in the model.
    """

    at: slice
    """The window's range in its portion."""
    dtype: torch.dtype
    overlaps: list[_Overlap]

    @property
    def is_one_slice(self) -> bool:
        """Whether a single slice fills the window. This usual case needs no copy."""
        in_slice = self.overlaps[0].in_slice
        return bool(in_slice.stop - in_slice.start == self.at.stop - self.at.start)


class ModelShard:
    """One process's shard of each fragment. Different threads may use different fragments."""

    def __init__(self, portions: Sequence[Sequence[Portion]], dtypes: Dtypes, kernels: Kernels):
        self.portions, self._kernels = portions, kernels
        sizes = [[portion.size for portion in of_fragment] for of_fragment in portions]
        self.values = [private_floats(sum(size)) for size in sizes]
        """Each fragment's portions, one after the other."""
        self._values_by_portion = [
            flat.split_with_sizes(of_fragment)
            for flat, of_fragment in zip(self.values, sizes, strict=True)
        ]
        """Views of `values`, indexed by fragment and then by portion, like `portions`."""
        self._windows = [
            [_windows_of(portion, dtypes) for portion in of_fragment] for of_fragment in portions
        ]

    def _portions_of(self, fragment: int) -> Iterator[tuple[Portion, Tensor, list[_Window]]]:
        lists = self.portions[fragment], self._values_by_portion[fragment], self._windows[fragment]
        return zip(*lists, strict=True)

    def encode(self, fragment: int, copied: Staging | None, codec: Codec | None) -> list[Encoded]:
        """Encode this process's portions of a fragment. Raises NotFiniteError.

        `copied` is a copy of the model's values. If it is None, the shard's values take its place.

            codec   tile         what is encoded
            given   parameters   the difference from the shard, which is the pseudo-gradient
            given   buffers      the values, in fp32
            None    either       the values, losslessly

        The result also has unencoded copies of the shared blocks, of which each owner only knows
        its own values.
        """
        encoded = []
        for portion, values, windows in self._portions_of(fragment):
            is_bf16 = all(window.dtype == torch.bfloat16 for window in windows)
            lossless: Codec = "bf16" if is_bf16 else "fp32"
            file = TileFile.empty(portion.tile.codec(codec) if codec else lossless, portion.size)
            encodes_change = codec is not None and not portion.tile.is_buffer
            shared = torch.empty(len(portion.shared), ALIGN, dtype=torch.float32, device=HOST)
            for window in windows:
                published, start = values[window.at], window.at.start
                model = published if copied is None else _gather_window(window, copied, published)
                if encodes_change:
                    self._kernels.cut_(model, published, file, start)  # writes it to `file`
                    if len(shared):  # rare, so recompute the change that the kernel discards
                        _copy_shared_blocks(portion, start, change_of(model, published), shared)
                else:
                    # A lossless copy, or a pseudo-gradient of module buffers: encode the values.
                    if codec is not None:
                        # A bf16 model only has a rounded copy of a buffer. Where that hasn't
                        # changed, send the exact published value instead.
                        model = torch.where(model == published.to(model.dtype), published, model)
                    own = _only_own(window, model)
                    encode_range(file.codec, own, file.arrays, start)
                    _copy_shared_blocks(portion, start, own, shared)
            if not file.is_finite():
                name = _name_of_non_finite(portion, copied)
                raise NotFiniteError(f"{name} has infinite or NaN values")
            encoded.append(Encoded(file, shared))
        return encoded

    def prepare(
        self,
        fragment: int,
        updates: Sequence[TileUpdate],
        accepted: Sequence[TileFile],
        scale: float,
        keeps_progress: bool,
        out: Staging,
    ) -> None:
        """Decode an install into `out`. With `keeps_progress`, the result has to be added to the
        model's parameters. Otherwise it replaces them. The shard doesn't change.

        `updates` has a pair `(full, increments)` for each portion. The new version is `full` plus
        the increments or, if no full copy was downloaded, the shard plus the increments.

        `accepted` is this learner's pseudo-gradient, also by portion, which the new version
        contains with the factor `scale`. It is empty if there is none.
        """
        for number, (portion, values, windows) in enumerate(self._portions_of(fragment)):
            full, increments = updates[number]
            is_added = keeps_progress and not portion.tile.is_buffer
            terms = [(increment, 1.0) for increment in increments]
            if is_added and accepted:
                terms.append((accepted[number], -scale))
            for window in windows:
                at, published = window.at, values[window.at]
                base = published if full is None else _decoded(full, at)
                subtracted = published if is_added else None
                with _scattering(window, out) as target:
                    # target = rounded(base + the weighted terms) - rounded(subtracted)
                    self._kernels.install_(target, base, terms, at.start, subtracted)

    def advance(self, fragment: int, updates: list[TileUpdate]) -> int:
        """Update the shard to the next version. Returns this process's term of the version's
        `tile_files.checksum`.

        This empties `updates`, so that a downloaded full copy is freed as the shard fills up.
        """
        checksum = 0
        for _, values, windows in self._portions_of(fragment):
            full, increments = updates.pop(0)
            for at, _, overlaps in windows:
                window = values[at]
                if full is not None:
                    window.copy_(_decoded(full, at))
                self._kernels.add_(window, [(increment, 1.0) for increment in increments], at.start)
                checksum += sum(sum_of_bits(window[overlap.in_window]) for overlap in overlaps)
        return checksum % 2**32

    def slices(self, fragment: int) -> Iterator[tuple[Slice, Tensor]]:
        """Yield each slice of a fragment with its published values. Don't write to them."""
        for portion, values, _ in self._portions_of(fragment):
            for placed in portion.placed:
                found = values[placed.at : placed.at + placed.numel]
                yield placed.slice, found if placed.mask is None else found[placed.mask]


def _windows_of(portion: Portion, dtypes: Dtypes) -> list[_Window]:
    """Divide a portion into windows. Large slices are split, and small slices share a window.

    Windows begin and end at block edges. Slices at 0-100 and 100-300 share the window 0-512.
    """
    windows: list[_Window] = []
    for placed in portion.placed:
        dtype = dtypes[placed.slice.name]
        for start, stop in _window_sized_ranges(placed):
            end = round_up(stop, ALIGN)
            last = windows[-1] if windows else None
            if last is None or last.dtype != dtype or end - last.at.start > WINDOW_NUMEL:
                windows.append(_Window(slice(start // ALIGN * ALIGN, end), dtype, []))
            # Extend the last window to the end of this range.
            first, overlaps = windows[-1].at.start, windows[-1].overlaps
            windows[-1] = _Window(slice(first, end), dtype, overlaps)
            overlaps.append(_overlap_of(placed, start, stop, window_start=first))
    return windows


def _overlap_of(placed: Placed, start: int, stop: int, window_start: int) -> _Overlap:
    """Locate a slice's values from `start` to `stop`. All arguments are indices in the portion."""
    in_range = slice(start - placed.at, stop - placed.at)
    if placed.mask is None:
        return _Overlap(placed.slice, in_range, slice(start - window_start, stop - window_start))
    # Other processes' values lie in between, so list the indices, and count only this slice's.
    indices = placed.mask[in_range].nonzero().flatten().add_(start - window_start).int()
    num_before = int(placed.mask[: in_range.start].count_nonzero())
    return _Overlap(placed.slice, slice(num_before, num_before + len(indices)), indices)


def _window_sized_ranges(placed: Placed) -> Iterator[tuple[int, int]]:
    """Split a slice's range in its portion into ranges that each fit into one window."""
    stop = placed.at + placed.numel
    for start in range(placed.at // ALIGN * ALIGN, stop, WINDOW_NUMEL):
        yield max(start, placed.at), min(start + WINDOW_NUMEL, stop)


def _gather_window(window: _Window, copied: Staging, published: Tensor) -> Tensor:
    """The model's values in a window, in host memory. Values that other processes own are filled in
    from `published`, so that their change is zero.
    """
    if window.is_one_slice:
        (overlap,) = window.overlaps
        return copied[overlap.owned][overlap.in_slice].to(HOST)
    model = published.to(window.dtype, copy=True)
    for overlap in window.overlaps:
        model[overlap.in_window] = copied[overlap.owned][overlap.in_slice].to(HOST)
    return model


@contextmanager
def _scattering(window: _Window, out: Staging) -> Iterator[Tensor]:
    """Provide host memory for a window's values, and copy them to `out` when the block ends."""
    first = window.overlaps[0]
    if window.is_one_slice and out[first.owned].is_cpu:
        yield out[first.owned][first.in_slice]
        return
    values = torch.empty(window.at.stop - window.at.start, dtype=window.dtype, device=HOST)
    yield values
    for overlap in window.overlaps:
        out[overlap.owned][overlap.in_slice].copy_(values[overlap.in_window])


def _only_own(window: _Window, values: Tensor) -> Tensor:
    """A window's values, with zeros for the values that other processes own."""
    if window.is_one_slice:
        return values
    own = torch.zeros_like(values)
    for overlap in window.overlaps:
        own[overlap.in_window] = values[overlap.in_window]
    return own


def _copy_shared_blocks(portion: Portion, start: int, values: Tensor, shared: Tensor) -> None:
    """Copy the blocks that have several owners from a window's values to `shared`, which has a row
    for each of `portion.shared`. `start` is where the window begins in the portion.
    """
    blocks = portion.shared - start // ALIGN  # counted from the window's first block
    inside = (blocks >= 0) & (blocks < len(values) // ALIGN)
    shared[inside] = values.view(-1, ALIGN)[blocks[inside]].float()


def _decoded(file: TileFile, at: slice) -> Tensor:
    return decode_range(file.codec, file.arrays, at.start, at.stop)


def _name_of_non_finite(portion: Portion, copied: Staging | None) -> str:
    """The name of the portion's first tensor with infinite or NaN values, for an error message."""
    for placed in portion.placed:
        if copied and not copied[placed.slice].to(HOST).isfinite().all():
            return placed.slice.name
    return "a tensor"
