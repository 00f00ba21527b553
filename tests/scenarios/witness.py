"""A witness that follows a run's log, and computes every version of the model by itself.

It reads the files as `docs/contributing/architecture.md` and `tensors/codecs.py` describe them,
with its own code. From Atoll it only takes the store, and which tiles hold buffers. So a bug in
Atoll's readers or codecs can't hide from it.
"""

from __future__ import annotations

import hashlib
import json
from collections import deque
from typing import Any

import numpy as np

from atoll.common.store.interface import Blobs
from atoll.tensors import Layout


def bit_sum(values: np.ndarray) -> int:
    """A fingerprint of fp32 values. It can be added up over tiles, tensors or processes."""
    return int(values.view("<u4").sum(dtype="<u8"))


def decoded(file: bytes) -> np.ndarray:
    """The values in a tile's file."""
    codec, raw = file[4:8], np.frombuffer(file, np.uint8, offset=8)
    if codec == b"fp32":
        return raw.view("<f4")
    if codec == b"bf16":
        return (raw.view("<u2").astype("<u4") << 16).view("<f4")
    bits = {b"int4": 4, b"int2": 2}[codec]
    num_blocks = len(raw) // (4 + 64)
    scales = raw[: 4 * num_blocks].view("<f4")
    packed = raw[4 * num_blocks :].reshape(num_blocks, 64)
    codes = np.hstack([(packed >> shift) % 2**bits for shift in range(0, 8, bits)]).view(np.int8)
    codes = (codes << (8 - bits)) >> (8 - bits)
    return (codes.astype("<f4") * scales[:, None]).ravel()


class Witness:
    """Call `catch_up` often: the run deletes old files. Raises AssertionError for a bad log."""

    def __init__(self, store: Blobs) -> None:
        self._store = store
        self._num_entries, self._last_digest = 0, ""
        self._unchecked: deque[dict[str, Any]] = deque()
        self._values: dict[int, list[np.ndarray]] = {}
        self._layout: Layout | None = None
        self.newest: dict[int, int] = {}
        """The newest version of each fragment."""
        self.bit_sums: dict[tuple[int, int], int] = {}
        """By fragment and version."""
        self.pseudo_gradients: list[tuple[str, int, int]] = []
        """The learner, incarnation and number of every merged pseudo-gradient."""
        self.syncer_pid = self.epoch = self.epoch_of_last_merge = 0

    def catch_up(self) -> None:
        """Check all new entries."""
        self._read_ahead()
        while self._unchecked:
            self._take(self._unchecked.popleft())
            self._read_ahead()

    def _read_ahead(self) -> None:
        """Read the new entries and their files. Checking a large model takes so long that the run
        could delete them meanwhile.
        """
        while (file := self._store.get(f"log/{self._num_entries + 1:012d}")) is not None:
            digest, text = bytes(file).splitlines()
            assert hashlib.sha256(text).hexdigest() == digest.decode(), "an entry is damaged"
            entry = json.loads(text)
            assert entry["after"] == self._last_digest, "an entry doesn't follow the one before"
            self._num_entries, self._last_digest = self._num_entries + 1, digest.decode()
            self.epoch, self.syncer_pid = entry["epoch"], entry["owner"]["pid"]
            for fact in entry["facts"]:
                if fact["type"] in ("merge", "folded"):
                    stored = fact["stored"]
                    names = [f"{stored['name']}.{n:04d}" for n in range(len(stored["tiles"]))]
                    stored["files"] = [self._store.get(name) or b"" for name in names]
                self._unchecked.append(fact | {"epoch": self.epoch})

    def lives_of(self, learner: str) -> set[int]:
        """The incarnations of a learner whose work has been merged."""
        return {incarnation for name, incarnation, _ in self.pseudo_gradients if name == learner}

    def _take(self, fact: dict[str, Any]) -> None:
        if fact["type"] == "layout":
            self._layout = Layout.from_dict(fact["layout"])
        elif fact["type"] == "merge":
            self._take_merge(fact["merge"], fact["stored"], fact["epoch"])
        elif fact["type"] == "folded":
            _, fragment, file = fact["stored"]["name"].split("/")
            found = sum(map(bit_sum, self._tiles(fact["stored"])))
            assert found == self.bit_sums[int(fragment), int(file[:8])], f"{file} is a bad copy"

    def _take_merge(self, merge: dict[str, Any], stored: dict[str, Any], epoch: int) -> None:
        fragment, version, tiles = merge["fragment"], merge["version"], self._tiles(stored)
        assert version == self.newest.get(fragment, -1) + 1, f"version {version} is out of order"
        if stored["name"].endswith(".step"):
            kinds, before = self._layout.tiles[fragment], self._values[fragment]
            for number, kind in enumerate(kinds):
                if not kind.is_buffer:  # a buffer's file has values, not changes
                    tiles[number] = before[number] + tiles[number]
            self.epoch_of_last_merge = epoch
        self._values[fragment], self.newest[fragment] = tiles, version
        self.bit_sums[fragment, version] = sum(map(bit_sum, tiles))
        for term in merge["terms"]:
            id = term["pseudo_gradient"]["id"]
            pseudo_gradient = (id["learner"], id["incarnation"], id["number"])
            assert pseudo_gradient not in self.pseudo_gradients, (
                f"{pseudo_gradient} was merged twice"
            )
            self.pseudo_gradients.append(pseudo_gradient)

    def _tiles(self, stored: dict[str, Any]) -> list[np.ndarray]:
        tiles = []
        for number, digest in enumerate(stored["tiles"]):
            name = f"{stored['name']}.{number:04d}"
            file = bytes(stored["files"][number])
            assert hashlib.sha256(file).hexdigest()[:32] == digest, f"{name} isn't as the log says"
            tiles.append(decoded(file))
        return tiles
