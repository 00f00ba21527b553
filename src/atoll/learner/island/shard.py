"""A process's shard of the published model, in fp32 in host memory, and the arithmetic on it.

`rounded` below is a value in the dtype of the model's tensor. Without it, a bf16 model's rounding
would count as work. Differences are taken in that dtype too: those of close values are exact.

    a cut              encode(theta - rounded(published))
    install, "set"     theta <- rounded(next)
    install, "keep"    theta <- theta + (rounded(next - accepted) - rounded(published))

`accepted` is this learner's own work that the `next` version already contains. Everything but the
last addition is computed beforehand, so that the training thread makes one pass over the values.

Buffers, such as BatchNorm statistics, are measurements, not work that adds up. An install always
sets them, and a cut contains their values: differences from different versions could make a
variance negative.

The shard is the *installed* version. It changes in place (`advance`) only after the install, so
there is never a second copy. Nothing here touches the model: values come and go in a `Staging`.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from atoll.learner.island.devices import HOST
from atoll.learner.island.division import Placed, Portion, Slice
from atoll.tensors.codecs import decode_range
from atoll.tensors.kernels import Kernels
from atoll.tensors.published import TileUpdate
from atoll.tensors.raw_bytes import private_floats
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN, Tile

WINDOW_NUMEL = 1 << 18
"""The arithmetic is done on this many values at a time, so that they stay in the cache."""

Staging = Mapping[Slice, Tensor]
"""Flat memory for each slice of a fragment, in the dtype of its tensor, on any device."""


class Encoded(NamedTuple):
    """A portion of a cut: all its blocks encoded, and the shared ones also as they are."""

    file: TileFile
    shared: Tensor


class NotFiniteError(ValueError):
    """A tensor has infinite or NaN values."""


@dataclass(frozen=True, slots=True)
class _Overlap:
    """A slice's values in one window: `there` in the slice, and `here` in the window."""

    of: Slice
    there: slice
    here: slice | Tensor


class _Window(NamedTuple):
    """Some blocks of a portion."""

    at: slice
    overlaps: list[_Overlap]


class ModelShard:
    """One process's shard of each fragment. Different threads may use different fragments."""

    def __init__(self, portions: Sequence[Sequence[Portion]], use: Kernels):
        self.portions, self._use = portions, use
        sizes = [[each.size for each in of_fragment] for of_fragment in portions]
        self.values = [private_floats(sum(each)) for each in sizes]
        """Each fragment's portions, one after the other."""
        self._values = [
            flat.split_with_sizes(each) for flat, each in zip(self.values, sizes, strict=True)
        ]
        self._windows = [[_windows_of(each) for each in of_fragment] for of_fragment in portions]

    def _each(self, fragment: int) -> Iterator[tuple[Portion, Tensor, list[_Window]]]:
        lists = self.portions[fragment], self._values[fragment], self._windows[fragment]
        return zip(*lists, strict=True)

    def encode(
        self, fragment: int, copied: Staging, codec: Codec | None, of_shard: bool = False
    ) -> list[Encoded]:
        """Turn a copy of the model's values into a cut. Without a codec, encode the values
        themselves without loss, or with `of_shard` the installed version's. Raises NotFiniteError.
        """
        found = []
        for portion, values, windows in self._each(fragment):
            dtypes = {copied[each.slice].dtype for each in portion.placed}
            exact: Codec = "bf16" if dtypes == {torch.bfloat16} else "fp32"
            file = TileFile.empty(portion.tile.codec(codec) if codec else exact, portion.size)
            shared = _empty(len(portion.shared) * ALIGN).view(-1, ALIGN)
            for at, overlaps in windows:
                work, published = _empty(at.stop - at.start), values[at]
                if sum(each.there.stop - each.there.start for each in overlaps) < len(work):
                    work.zero_()
                for overlap in overlaps:
                    now, old = copied[overlap.of][overlap.there].to(HOST), published[overlap.here]
                    with _writing(work, overlap.here) as out:
                        if codec is None:
                            out.copy_(old if of_shard else now)
                        elif portion.tile.is_buffer:  # a bf16 model only has a rounded copy
                            out.copy_(torch.where(now == old.to(now.dtype), old, now))
                        else:
                            self._use.subtract_(out, now, old, now.dtype)
                if len(shared):
                    blocks = portion.shared - at.start // ALIGN
                    inside = (blocks >= 0) & (blocks < len(work) // ALIGN)
                    shared[inside] = work.view(-1, ALIGN)[blocks[inside]]
                self._use.encode_(work, file, at.start)
            if not file.is_finite():
                names = (each.slice.name for each in portion.placed if _is_bad(copied[each.slice]))
                raise NotFiniteError(f"{next(names, 'a tensor')} has infinite or NaN values")
            found.append(Encoded(file, shared))
        return found

    def prepare(
        self,
        fragment: int,
        updates: Sequence[TileUpdate],
        accepted: Sequence[TileFile],
        scale: float,
        keeps: bool,
        out: Staging,
    ) -> None:
        """Compute what an install has to add to the model's values, or else replace them with."""
        for number, (portion, values, windows) in enumerate(self._each(fragment)):
            (full, steps), adds = updates[number], keeps and not portion.tile.is_buffer
            terms = [(step, 1.0) for step in steps]
            if adds and accepted:
                terms.append((accepted[number], -scale))
            for at, overlaps in windows:
                published = values[at]
                new = (published if full is None else _decoded(full, at)).clone()
                self._use.add_(new, terms, at.start)
                for overlap in overlaps:
                    with _writing(out[overlap.of], overlap.there) as target:
                        if adds:
                            old = published[overlap.here]
                            self._use.subtract_(target, new[overlap.here], old, target.dtype)
                        else:
                            target.copy_(new[overlap.here])

    def advance(self, fragment: int, updates: list[TileUpdate]) -> int:
        """Become the next version. Returns this process's part of its `tile_files.checksum`.

        This empties `updates`, so that a full copy is freed as the shard fills up.
        """
        total = 0
        for _, values, windows in self._each(fragment):
            full, steps = updates.pop(0)
            for at, overlaps in windows:
                window = values[at] if full is None else values[at].copy_(_decoded(full, at))
                self._use.add_(window, [(step, 1.0) for step in steps], at.start)
                bits = window.view(torch.int32)
                total += sum(int(bits[overlap.here].sum(dtype=torch.int32)) for overlap in overlaps)
        return total % 2**32

    def slices(self, fragment: int) -> Iterator[tuple[Slice, Tensor]]:
        """The published values of each slice. Don't write to them."""
        for portion, values, _ in self._each(fragment):
            for each in portion.placed:
                found = values[each.at : each.at + each.numel]
                yield each.slice, found if each.mask is None else found[each.mask]


def portion_of(file: TileFile, portion: Portion) -> TileFile:
    """A file with only a portion's blocks."""
    if portion.size == file.size:
        return file
    found = TileFile.empty(file.codec, portion.size)
    for target, source in zip(by_block(found), by_block(file), strict=True):
        target.copy_(source[portion.blocks])
    return found


def put_together(tile: Tile, portions: Sequence[tuple[Portion, Encoded]]) -> TileFile:
    """A tile's file, from the portions of all its owners."""
    files = [encoded.file for _, encoded in portions]
    if len(files) == 1:
        return files[0]
    is_mixed = any(each.codec != files[0].codec for each in files)  # exact, from several dtypes
    whole = TileFile.empty("fp32" if is_mixed else files[0].codec, tile.size)
    for (portion, _), file in zip(portions, files, strict=True):
        _put(whole, portion.blocks, TileFile.of("fp32", file.values()) if is_mixed else file)
    numbers = torch.arange(tile.size // ALIGN, device=HOST)
    shared = torch.cat([numbers[portion.blocks][portion.shared] for portion, _ in portions])
    if len(shared):
        blocks, inverse = torch.unique(shared, return_inverse=True)
        # Each value has one owner, and the others sent 0. Adding the bits also keeps a -0.
        bits = torch.cat([encoded.shared for _, encoded in portions]).view(torch.int32)
        values = bits.new_zeros(len(blocks), ALIGN).index_add_(0, inverse, bits)
        _put(whole, blocks, TileFile.of(whole.codec, values.view(torch.float32).flatten()))
    return whole


def _put(whole: TileFile, blocks: Tensor | slice, file: TileFile) -> None:
    for target, source in zip(by_block(whole), by_block(file), strict=True):
        target[blocks] = source


def by_block(file: TileFile) -> list[Tensor]:
    """Views of a file's scales and codes, with a row for each block."""
    return [array.view(file.size // ALIGN, -1) for array in file.arrays]


def _windows_of(portion: Portion) -> list[_Window]:
    """Large slices are split, and small ones share a window."""
    windows: list[_Window] = []
    for each in portion.placed:
        for start, stop in _bounds(each):
            end = -(-stop // ALIGN) * ALIGN
            if not windows or end - windows[-1].at.start > WINDOW_NUMEL:
                windows.append(_Window(slice(start // ALIGN * ALIGN, end), []))
            first, overlaps = windows[-1].at.start, windows[-1].overlaps
            windows[-1] = _Window(slice(first, end), overlaps)
            here: slice | Tensor = slice(start - first, stop - first)
            there = slice(start - each.at, stop - each.at)
            if each.mask is not None:
                here = each.mask[there].nonzero().flatten().add_(start - first).int()
                done = int(each.mask[: there.start].count_nonzero())
                there = slice(done, done + len(here))
            overlaps.append(_Overlap(each.slice, there, here))
    return windows


def _bounds(placed: Placed) -> Iterator[tuple[int, int]]:
    stop = placed.at + placed.numel
    for start in range(placed.at // ALIGN * ALIGN, stop, WINDOW_NUMEL):
        yield max(start, placed.at), min(start + WINDOW_NUMEL, stop)


@contextmanager
def _writing(tensor: Tensor, at: slice | Tensor) -> Iterator[Tensor]:
    """Host memory for some values of a tensor: a view if possible, or else it is copied there."""
    if isinstance(at, slice) and tensor.is_cpu:
        yield tensor[at]
        return
    numel = at.stop - at.start if isinstance(at, slice) else len(at)
    yield (values := torch.empty(numel, dtype=tensor.dtype, device=HOST))
    if isinstance(at, slice):
        tensor[at].copy_(values)
    else:
        tensor[at] = values


def _decoded(file: TileFile, at: slice) -> Tensor:
    return decode_range(file.codec, file.arrays, at.start, at.stop)


def _is_bad(values: Tensor) -> bool:
    return not bool(values.to(HOST).isfinite().all())


def _empty(numel: int) -> Tensor:
    """Host memory for fp32 values, whatever the script's default dtype and device are."""
    return torch.empty(numel, dtype=torch.float32, device=HOST)
