"""Writes tensors as safetensors files, for `export.py`.

A *shard* is one file of weights. A model that fits into one is written as `model.safetensors`, and
a larger one in the same way as transformers does:

    model-00001-of-00002.safetensors
    model-00002-of-00002.safetensors
    model.safetensors.index.json        says which shard has each tensor
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from atoll.core.settings import SettingsError


class ShardWriter:
    """Writes shards whose names begin with `stem`, such as "model", and keeps only one in memory.

    Call `add` for each tensor, and then `finish`.
    """

    def __init__(self, folder: Path, stem: str, max_shard_bytes: float) -> None:
        self._folder = folder
        self._stem = stem
        self._max_shard_bytes = max_shard_bytes
        self._shard: dict[str, Tensor] = {}
        """The tensors of the last shard, which isn't written yet."""
        self._num_shards = 1
        self._shard_bytes = 0
        self._total_bytes = 0
        self.shard_of_tensor: dict[str, int] = {}
        """The number of each tensor's shard, counted from 1."""

    def add(self, name: str, tensor: Tensor) -> None:
        """Add a tensor. If it doesn't fit into the current shard, write that shard first."""
        if self._shard and self._shard_bytes + tensor.nbytes > self._max_shard_bytes:
            write_weights(self._draft_path(self._num_shards), self._shard)
            self._shard = {}
            self._shard_bytes = 0
            self._num_shards += 1
        self._shard[name] = tensor.contiguous()
        self.shard_of_tensor[name] = self._num_shards
        self._shard_bytes += tensor.nbytes
        self._total_bytes += tensor.nbytes

    def finish(self, metadata: Mapping[str, str]) -> None:
        """Write the last shard, with `metadata`, and the index if there are several shards."""
        folder, stem, num_shards = self._folder, self._stem, self._num_shards
        if num_shards == 1:
            write_weights(folder / f"{stem}.safetensors", self._shard, metadata)
            return
        write_weights(self._draft_path(num_shards), self._shard, metadata)
        file_names = {
            number: f"{stem}-{number:05}-of-{num_shards:05}.safetensors"
            for number in range(1, num_shards + 1)
        }
        for number, file_name in file_names.items():
            self._draft_path(number).rename(folder / file_name)
        weight_map = {name: file_names[number] for name, number in self.shard_of_tensor.items()}
        index = {"metadata": {"total_size": self._total_bytes}, "weight_map": weight_map}
        write_json(folder / f"{stem}.safetensors.index.json", index)

    def _draft_path(self, number: int) -> Path:
        """A shard's path until `finish`. Its final name includes the number of shards."""
        return self._folder / f"{number}.part"


def write_weights(path: Path, tensors: dict[str, Tensor], metadata: Mapping[str, str] = {}) -> None:
    """Write one safetensors file. Raises SettingsError if that fails."""
    try:
        save_file(tensors, path, {"format": "pt", **metadata})
    except SafetensorError as error:  # disk errors are wrapped in this
        raise SettingsError(f"can't write the weights ({error}): use another --out") from error
    # safetensors makes the file private. Use the umask instead, as the new folder did.
    with suppress(OSError):  # network shares and mounted buckets may not allow chmod
        path.chmod(path.parent.stat().st_mode & 0o666)


def write_json(path: Path, content: dict[str, Any]) -> None:
    """Write a JSON file that people can read too."""
    path.write_text(json.dumps(content, indent=2) + "\n", encoding="utf-8")
