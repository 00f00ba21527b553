"""Whole fragments as tiles, for scripted learners and syncers."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from typing import cast

import torch
from torch import Tensor

from atoll.common.store.interface import Blobs, Body
from atoll.common.store.log.chain import ALL, INCREMENT, Chain, extended, folded_name, version_name
from atoll.common.store.log.download import Download
from atoll.common.store.log.values import Get, TileReader, TileWriter, write_full
from atoll.tensors.measure import Measured
from atoll.tensors.published import Published
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile, packed, unpack_
from atoll.tensors.tiles import Tile


def digest_of(values: Tensor) -> str:
    """For comparing values between processes."""
    return hashlib.sha256(byte_view(values.detach().cpu().contiguous())).hexdigest()


def first_version(values: Tensor) -> Published:
    return Published(0, digest_of(values), values.clone())


def files_of(tiles: Sequence[Tile], codec: Codec, flat: Tensor) -> list[bytes]:
    return [bytes(TileFile.of(tile.codec(codec), packed(tile, flat)).body) for tile in tiles]


def values_in(tiles: Sequence[Tile], files: Iterable[Body]) -> Tensor:
    flat = torch.empty(sum(span.numel for tile in tiles for span in tile.spans))
    for tile, body in zip(tiles, files, strict=True):
        unpack_(tile, TileFile.read(body, tile).values(), flat)
    return flat


def copy_of(
    get: Get, tiles: Sequence[Tile], chain: Chain, base: Published | None = None
) -> Published:
    """The newest version in a chain."""
    copy = Download(chain, tiles, base)
    for tile in tiles:
        copy.read(TileReader(get, tiles), tile.number)
    return Published.after(copy.result(), tiles, base)


class Versions:
    """A fragment's versions, with their files in memory."""

    def __init__(self, fragment: int, tiles: Sequence[Tile], values: Tensor) -> None:
        self.fragment, self.tiles = fragment, tiles
        self.files: dict[str, bytes] = {}
        name = version_name(fragment, 0, 1, 0, ALL)
        saved = write_full(cast(Blobs, self), name, tiles, lambda tile: packed(tile, values))
        self.chain = Chain(saved.stored(name, 1))
        self.published = copy_of(self.get, tiles, self.chain)

    def create(self, name: str, body: Body) -> bool:
        self.files[name] = bytes(body)
        return True

    def get(self, name: str, max_bytes: int = 0) -> bytes | None:
        return self.files.get(name)

    def move_to(self, values: Tensor, codec: Codec = "fp32") -> Published:
        """Publish the next version, as close to these values as the codec allows."""
        name = version_name(self.fragment, self.chain.version + 1, 1, 0, INCREMENT)
        writer, change = TileWriter(cast(Blobs, self), name), values - self.published.values
        for tile in self.tiles:
            sent = packed(tile, values if tile.is_buffer else change)
            writer.write_increment(tile, Measured(TileFile.of(tile.codec(codec), sent), ()))
        chain = extended(self.chain, writer.finish(0).stored(name, 1, self.chain.newest))
        published = copy_of(self.get, self.tiles, chain, self.published)
        for number, body in enumerate(files_of(self.tiles, "fp32", published.values)):
            self.files[folded_name(name, number)] = body
        self.chain, self.published = chain, published
        return published
