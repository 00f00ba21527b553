"""What a learner's processes send each other for a cut or an install (`operations.py`).

A *cut* copies a fragment of the model and encodes it for upload. An *install* applies a newly
merged version of a fragment. Only the first process (rank 0) talks to the syncer, but every process
owns some of the values. Its *shard* is the last installed version of those.

    operation   the first process sends                each other process answers
    cut         `CutHeader`                            `OperationResult`, then its encoded portions
    install     `InstallHeader`, then the receiver's   `OperationResult` with a checksum
                blocks of each file

A fragment of the model is transferred in *tiles*, which are encoded in *blocks* of 256 values. A
process's *portion* of a tile is the blocks in which it owns values. Both sides know the portions,
so a message only names the codec of each file, from which the receiver computes its size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import msgspec
import torch

from atoll.learner.distributed.devices import HOST
from atoll.learner.distributed.division import Portion
from atoll.learner.distributed.portion_files import Encoded, by_block, portion_of
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN


class CutHeader(msgspec.Struct, frozen=True, tag=True):
    """The message that announces a `CutOperation` to another process."""

    fragment: int
    codec: Codec | None
    """How to encode the change from training. With None, the exact values are encoded instead."""
    reads_installed: bool
    """Whether to read the values from the shard, instead of from the model in training."""


class InstallHeader(msgspec.Struct, frozen=True, tag=True):
    """The message that announces an `InstallOperation` to another process. The files follow it."""

    fragment: int
    rule: str
    """With "set", the version replaces the model's values. "keep" adds a difference instead, which
    preserves the local training that the version doesn't contain yet."""
    version: int
    digest: str
    scale: float
    """The factor with which `InstallFiles.accepted` is subtracted."""
    saves: bool
    """Whether to write the version to disk."""
    codecs: Sequence[Sequence[Codec | None]] = ()
    """For each portion, the codecs of `InstallFiles.as_list`; None where there is no file."""


@dataclass(frozen=True, slots=True)
class OperationResult:
    """What a process reports to the first process after an operation."""

    files: Sequence[Codec] = ()
    """For a cut: the codecs of the encoded portions, which follow this message."""
    not_finite: str = ""
    """For a cut: the message of a NotFiniteError, if there was one."""
    checksum: int = 0
    """For an install: the checksum of this process's values of the new version."""


class InstallFiles(NamedTuple):
    """The encoded files that an install needs for one tile, or for one portion of a tile."""

    accepted: TileFile | None
    """This learner's own pseudo-gradient, if the new version contains it."""
    full: TileFile | None
    """A full copy of a version. None if the increments apply to the shard."""
    increments: tuple[TileFile, ...]
    """The changes of the merges after `full`, or after the shard's version."""

    def as_list(self) -> list[TileFile | None]:
        """The files in the order in which they are sent to another process."""
        return [self.accepted, self.full, *self.increments]

    @classmethod
    def from_list(cls, files: Sequence[TileFile | None]) -> InstallFiles:
        """The inverse of `as_list`."""
        accepted, full, *increments = files
        return cls(accepted, full, tuple(filter(None, increments)))

    def extract(self, portion: Portion) -> InstallFiles:
        """Reduce the files of a whole tile to the blocks of `portion`."""
        return InstallFiles.from_list(
            [None if file is None else portion_of(file, portion) for file in self.as_list()]
        )


def send_install(
    ranks: Ranks | Alone,
    header: InstallHeader,
    portions: Sequence[Portion],
    tile_files: Sequence[InstallFiles],
    rank: int,
) -> None:
    """Send process `rank` the header, and then its blocks of each file. `tile_files` has the files
    of the whole tile for each of its `portions`.
    """
    files_by_tile = [files.as_list() for files in tile_files]
    codecs = [[file.codec if file else None for file in files] for files in files_by_tile]
    # `by_block` gives a file's arrays (scales and codes), each with one row per block.
    blocks = (  # views, unless the process's blocks aren't contiguous
        array[portion.blocks]
        for portion, files in zip(portions, files_by_tile, strict=True)
        for file in filter(None, files)
        for array in by_block(file)
    )
    ranks.send(msgspec.structs.replace(header, codecs=codecs), blocks, rank)


def receive_install(
    ranks: Ranks | Alone, header: InstallHeader, portions: Sequence[Portion]
) -> list[InstallFiles]:
    """Receive what `send_install` sends after the header: the files of each portion."""
    received = []
    for portion, codecs in zip(portions, header.codecs, strict=True):
        files = [
            _receive_file(ranks, codec, portion, rank=0) if codec else None for codec in codecs
        ]
        received.append(InstallFiles.from_list(files))
    return received


def send_cut(ranks: Ranks | Alone, encoded: Sequence[Encoded], not_finite: str) -> None:
    """Send the first process this process's encoded portions, or the error that prevented them.

    Each `Encoded` has a portion's `file`, and `shared`: unencoded copies of the blocks that other
    processes may own values in too. The first process combines and encodes those.
    """
    result = OperationResult([each.file.codec for each in encoded], not_finite)
    arrays = (array for file, shared in encoded for array in (*by_block(file), shared))
    ranks.send(result, arrays, 0)


def receive_cut(
    ranks: Ranks | Alone, portions: Sequence[Portion], rank: int
) -> tuple[list[tuple[Portion, Encoded]], str]:
    """Receive the `send_cut` of process `rank`: its encoded portions, and its error or ""."""
    result = ranks.receive(OperationResult, rank)
    received = []
    # Not strict: a process that has found NaN values has encoded nothing.
    for portion, codec in zip(portions, result.files, strict=False):
        file = _receive_file(ranks, codec, portion, rank)
        num_shared_blocks, block_size = len(portion.shared), ALIGN
        shared = torch.empty(num_shared_blocks, block_size, dtype=torch.float32, device=HOST)
        ranks.receive_into(shared, rank)
        received.append((portion, Encoded(file, shared)))
    return received, result.not_finite


def _receive_file(ranks: Ranks | Alone, codec: Codec, portion: Portion, rank: int) -> TileFile:
    file = TileFile.empty(codec, portion.size)
    for array in by_block(file):
        ranks.receive_into(array, rank)
    return file
