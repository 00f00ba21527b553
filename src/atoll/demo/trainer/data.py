"""The built-in trainer's data: text that is cut into windows and stacked into batches.

Each byte is a token, and each document ends with a zero byte. Windows don't overlap, so different
ranges of indices never share a token, and can be leased to different learners.

Some documents are held out for evaluation. The split depends only on their paths, so it is the same
on every machine.
"""

from __future__ import annotations

import hashlib
import os
import platform
import sysconfig
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import default_collate

from atoll.core.settings import SettingsError
from atoll.demo.trainer.settings import DataSettings

Ids = npt.NDArray[np.int64]
HELD_OUT_SHARE = 0.05
"""Share of the data held out for evaluation."""
_DOCUMENT_END = b"\x00"
_SKIPPED_FOLDERS = frozenset(
    {"__pycache__", "dist-packages", "idle_test", "site-packages", "test", "tests"}
    # Generated tables and texts. They make up a sixth of all bytes but don't resemble the rest,
    # and a single one could dominate the held-out data.
    | {"encodings", "pydoc_data"}
)
_BUILD_RECORDS = ("_sysconfigdata", "config-")  # differ between builds of the same version


@dataclass(frozen=True, eq=False)
class Windows:
    """A dataset of non-overlapping windows of a text. Each window has `context` + 1 tokens."""

    tokens: npt.NDArray[np.uint8]
    context: int
    description: str

    def __post_init__(self) -> None:
        if len(self) < 1:
            raise SettingsError(
                f"{self.description} has {len(self.tokens)} tokens, but one window needs "
                f"{self.context + 1}: raise data.max_megabytes, or lower model.context"
            )

    def __len__(self) -> int:
        return len(self.tokens) // (self.context + 1)

    def __getitem__(self, index: int) -> tuple[Ids, Ids]:
        """The inputs and targets of a window, as copies."""
        if not 0 <= index < len(self):
            raise IndexError(f"{self.description}: no window {index}, there are {len(self)}")
        start = index * (self.context + 1)
        ids = self.tokens[start : start + self.context + 1].astype(np.int64)
        return ids[:-1], ids[1:]


@dataclass(frozen=True)
class Sources:
    """The training data and the evaluation data."""

    train: Windows
    held_out: Windows


def load_batch(source: Windows, indices: Iterable[int]) -> list[torch.Tensor]:
    """The inputs and targets of these windows, each [batch_size, context], on the CPU."""
    batch: list[torch.Tensor] = default_collate([source[index] for index in indices])
    return batch


# ---------------------------------------------------------------- reading


def load_sources(settings: DataSettings, context: int) -> Sources:
    """Read the data, and cut it into windows of `context` + 1 tokens."""
    parts = _split(_stdlib(), settings)
    name = f"standard library of Python {platform.python_version()}"
    size = sum(map(len, parts)) / 1e6
    digest = hashlib.sha256(b"".join(parts)).hexdigest()[:8]
    name += f" ({size:.2f} MB, sha256 {digest})"
    train, held_out = (np.frombuffer(part, np.uint8) for part in parts)
    return Sources(
        Windows(train, context, name), Windows(held_out, context, f"held-out part of {name}")
    )


def _stdlib() -> Iterator[tuple[bytes, bytes]]:
    """The standard library's source files, each with its path.

    Files are held out by path, because their content may differ between Python versions. Otherwise
    learners with different versions could train on each other's held-out files.
    The files are sorted by the hash of their paths, so that `max_megabytes` takes a fair sample.
    """
    root = Path(sysconfig.get_path("stdlib"))
    names = sorted(stdlib_files(root), key=lambda name: (_fraction(name.encode()), name))
    if not names:
        raise SettingsError(
            f"no source files in {root}, because this Python's standard library is elsewhere or "
            "has no source: use another Python, such as one from python.org"
        )
    return ((name.encode(), (root / name).read_bytes()) for name in names)


def stdlib_files(root: Path) -> Iterator[str]:
    """The library's source files under `root`, without tests and generated files. The paths are
    relative to `root`.
    """
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = [
            name
            for name in subfolders
            if name not in _SKIPPED_FOLDERS and not name.startswith(_BUILD_RECORDS)
        ]
        for file in files:
            if file.endswith(".py") and not file.startswith(_BUILD_RECORDS):
                yield (Path(folder) / file).relative_to(root).as_posix()


def _split(documents: Iterable[tuple[bytes, bytes]], settings: DataSettings) -> tuple[bytes, bytes]:
    """Split documents, given as (key, content), into training and held-out text. Each is limited to
    its share of `max_megabytes`.
    """
    limit = int(settings.max_megabytes * 1e6)
    held_out_limit = int(limit * HELD_OUT_SHARE)
    train_limit = limit - held_out_limit
    train, held_out = bytearray(), bytearray()
    for key, content in documents:
        if len(train) >= train_limit and len(held_out) >= held_out_limit:
            break
        if _fraction(key) < HELD_OUT_SHARE:
            if len(held_out) < held_out_limit:
                held_out += content + _DOCUMENT_END
        elif len(train) < train_limit:
            train += content + _DOCUMENT_END
    return bytes(train[:train_limit]), bytes(held_out[:held_out_limit])


def _fraction(key: bytes) -> float:
    """Hash `key` to a number from 0 to 1."""
    return int.from_bytes(hashlib.sha256(key).digest()[:6], "big") / 2**48
