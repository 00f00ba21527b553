"""Encodes a tile's values into a file, and decodes them. A *tile* is a chunk of a fragment.

The same bytes go over the network and into the store. A file is an 8-byte header that names its
codec (`tiles.MAGIC`), followed by the encoded values. Its size follows from the codec and the
layout, so the size is checked before anything is decoded.

A tile holds parts of one or more tensors, called *spans*, each followed by zero padding. A *flat
fragment* holds the values of all its tiles without padding. `packed` and `unpack_` convert between
the two, using each span's slices `in_tile` and `in_fragment`.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from atoll.tensors.codecs import Payload, as_uint8, decode, encode, is_finite, split
from atoll.tensors.raw_bytes import byte_view, fresh_bytes
from atoll.tensors.settings import CODECS, Codec
from atoll.tensors.sizes import CODE_BYTES
from atoll.tensors.tiles import HEADER_BYTES, MAGIC, Tile, file_bytes


@dataclass(frozen=True, slots=True)
class TileFile:
    """An encoded tile in memory. `raw` has the file's bytes, and `size` counts its values,
    including the zero padding.
    """

    codec: Codec
    size: int
    raw: Tensor

    @classmethod
    def empty(cls, codec: Codec, size: int) -> TileFile:
        """Allocate a file with a header, whose values still have to be written."""
        is_quantized = codec in CODE_BYTES  # only these small files keep their memory for reuse
        raw = fresh_bytes(file_bytes(codec, size), recycle=is_quantized)
        byte_view(raw)[:HEADER_BYTES] = MAGIC + codec.encode()
        return cls(codec, size, raw)

    @classmethod
    def of(cls, codec: Codec, values: Tensor) -> TileFile:
        """Encode a tile's values, padding included. Raises ValueError if a value isn't finite."""
        file = cls.empty(codec, len(values))
        encode(codec, values, out=file.payload)
        return file

    @classmethod
    def exact(cls, values: Tensor) -> TileFile:
        """Encode values without loss: in bf16 if they come from a bf16 model, or else in fp32."""
        used_bits = np.bitwise_or.reduce(values.view(torch.int32).numpy())
        is_bf16 = used_bits & 0xFFFF == 0  # bf16 is the upper half of fp32
        return cls.of("bf16" if is_bf16 else "fp32", values)

    @classmethod
    def read(cls, body: Payload, tile: Tile) -> TileFile:
        """Wrap a file's bytes. Raises ValueError if the header or the size is wrong."""
        raw = as_uint8(body)
        codec = codec_in(bytes(byte_view(raw)[:HEADER_BYTES]))
        expected = file_bytes(codec, tile.size)
        if len(raw) != expected:
            raise ValueError(f"tile {tile.number} in {codec} has {expected} bytes, not {len(raw)}")
        return cls(codec, tile.size, raw)

    @property
    def body(self) -> memoryview:
        """The whole file."""
        return byte_view(self.raw)

    @property
    def payload(self) -> Tensor:
        """The file without its header."""
        return self.raw[HEADER_BYTES:]

    @property
    def arrays(self) -> tuple[Tensor, ...]:
        """Typed views of the payload: (values,) or (scales, codes). See `codecs.split`."""
        return split(self.codec, self.payload, self.size)

    def is_finite(self) -> bool:
        """Whether every value decodes to a finite number."""
        return is_finite(self.codec, self.payload, self.size)

    def values(self) -> Tensor:
        """Decode all values to fp32, padding included. The result may be a view of the file."""
        return decode(self.codec, self.payload, self.size)


def codec_in(header: bytes) -> Codec:
    """The codec that a file's first bytes name. Raises ValueError if there is none."""
    for codec in CODECS:
        if header == MAGIC + codec.encode():
            return codec
    raise ValueError(f"a tile's file can't begin with {header!r}")


def packed(tile: Tile, flat: Tensor, *, copy_values: bool = True) -> Tensor:
    """Extract a tile's values from a flat fragment, with zero padding after each tensor.

    The result may be a view of `flat`. Pass `copy_values=False` if you only need a buffer to
    overwrite, and then call `unpack_`.
    """
    if tile.spans[0].numel == tile.size:  # a single span without padding
        return flat[tile.spans[0].in_fragment]
    values = flat.new_zeros(tile.size)
    if copy_values:
        for span in tile.spans:
            values[span.in_tile] = flat[span.in_fragment]
    return values


def unpack_(tile: Tile, values: Tensor, flat: Tensor) -> None:
    """Write a tile's values into a flat fragment. This costs nothing if they are a view of it."""
    for span in tile.spans:
        flat[span.in_fragment].copy_(values[span.in_tile])


def checksum(tile: Tile, values: Tensor) -> int:
    """The sum of the values' bit patterns, modulo 2^32. It detects any single flipped bit, and
    costs a tenth of a sha256. The checksums of a fragment's tiles add up to the fragment's
    checksum.
    """
    return sum(sum_of_bits(values[span.in_tile]) for span in tile.spans) % 2**32


def sum_of_bits(values: Tensor) -> int:
    """The `checksum` of some fp32 values. numpy adds them faster than torch."""
    return int(np.add.reduce(values.numpy().view(np.uint32), dtype=np.uint32))
