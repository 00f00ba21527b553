"""Saves a process's shard of the published model to disk, so that a restart downloads little.

The *shard* is this process's part of the last merged model, and an *install* updates one fragment
(a group of tensors) of it to a new version.

Each fragment has one file, which a background thread rewrites after an install. Writing is
rate-limited, so a file may be a few versions old. A restarted site then only downloads the
increments since that version.

The first process decides which installs are saved, so all processes have the same version of a
fragment, unless they died while saving. In that case the fragment is downloaded again. So is a
fragment whose file is damaged, from another run, or from a model that was sharded differently.

With the folders of all processes, the model can also be recovered without the syncer
(`launcher/model/site_copy.py`).
"""

from __future__ import annotations

import json
import logging
import math
import queue
import shutil
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import msgspec
from safetensors import SafetensorError, safe_open
from torch import Tensor

from atoll.common.protocol.model_files import ModelFiles
from atoll.common.store.disk import write_whole
from atoll.deleting import IN_MODEL_COPY, delete_file, delete_own
from atoll.learner.distributed.boxes import Box
from atoll.learner.distributed.division import Division
from atoll.tensors.published import Version
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import log_crash, new_thread

MIN_SAVE_INTERVAL_S = 5.0
"""A fragment is saved at most this often."""
MAX_BYTES_PER_S = 32 << 20
"""The most that all processes on a machine write together, in bytes per second on average."""
MIN_FREE_BYTES = 256 << 20
"""Nothing is written to a disk that is this full, because the syncer's log may be on it."""
DESCRIPTION_FILE = "shard.json"
READ_ERRORS = (OSError, SafetensorError, LookupError, ValueError, RuntimeError, msgspec.DecodeError)
"""What reading a missing, damaged or foreign file can raise."""

log = logging.getLogger("atoll.learner")


class ShardDescription(msgspec.Struct, frozen=True):
    """The content of `shard.json`: what is needed to read a folder without model or syncer."""

    run: str
    run_id: str
    rank: int
    num_processes: int
    boxes: dict[str, Box | list[Box]]
    """Which parts of each tensor this process has, by name (`boxes.as_saved`)."""
    layout: dict[str, Any]
    """The model's tensors and fragments, from `Layout.to_dict`."""
    files: ModelFiles
    """The config and tokenizer files for exporting the model."""


def shard_identity(run_id: str, division: Division, rank: int) -> str:
    """A string that identifies a run and one process's shard of its model."""
    return f"{run_id} {division.fingerprint(rank)}"


def fragment_file(folder: Path, fragment: int) -> Path:
    """The path of the file with this process's shard of one fragment."""
    return folder / f"{fragment}.safetensors"


def read_fragment(path: Path, identity: str) -> tuple[Tensor, tuple[int, str]]:
    """A file's values, and their version and digest. Raises one of `READ_ERRORS`, also if it wasn't
    written for the run and shard with this `identity` (see `shard_identity`).
    """
    with safe_open(path, "pt") as file:
        metadata = file.metadata() or {}
        if metadata.get("about") != identity:
            raise ValueError("it is from another run, or another number of processes")
        values = file.get_tensor("values")
    if metadata["crc32"] != _crc(values, metadata["version"]):
        raise ValueError("it is damaged")
    version, digest = json.loads(metadata["version"])
    return values, (version, digest)


def saved_progress(path: Path) -> float:
    """The run's progress, from 0 to 1, when this file was written. Raises one of `READ_ERRORS`."""
    with safe_open(path, "pt") as file:
        progress = float((file.metadata() or {}).get("share_done", 1.0))
    if not 0 <= progress < math.inf:
        raise ValueError(f"{path.name} says that {progress} of the run is done")
    return progress


def _crc(values: Tensor, version_json: str) -> str:
    """One checksum for both the values and the version that the file claims to have."""
    return str(zlib.crc32(byte_view(values), zlib.crc32(version_json.encode())))


def _header(values: Tensor, metadata: dict[str, str]) -> bytes:
    """Build a safetensors header by hand. The library would copy the values, and hold the GIL while
    it writes them.
    """
    entry = {"dtype": "F32", "shape": [len(values)], "data_offsets": [0, values.nbytes]}
    text = json.dumps({"__metadata__": metadata, "values": entry}).encode()
    text += b" " * (-len(text) % 8)  # so that the values begin at a multiple of 8 bytes
    return len(text).to_bytes(8, "little") + text


class SavedShard:
    """Saves the shard `values` in `folder`, and loads it from there. Does nothing without a folder.

    `values` has one flat float32 tensor for each fragment. `identity` is from `shard_identity`, and
    a file is only loaded if it has the same. `machine_bytes` is the size of all shards on the
    site's fullest machine, which determines how often a fragment may be saved. `share_done` returns
    the run's progress from 0 to 1, which is recorded in each file.

    The calls come in this order:

        load       at the start, for each fragment
        is_due     before an install. The first process's answer is passed to all as `saves`
        changing   around the install
        stop       when the site leaves
        finish     after that, only if the run is over

    The writing thread reads `values` without a lock, so that it never delays an install. Instead,
    it discards its file if the fragment has changed meanwhile (`_in_memory`).
    """

    def __init__(
        self,
        folder: Path | None,
        identity: str,
        values: Sequence[Tensor],
        share_done: Callable[[], float],
        machine_bytes: int,
    ):
        self._folder, self._identity, self._values = folder, identity, values
        self._share_done = share_done
        self._save_interval_s = max(MIN_SAVE_INTERVAL_S, machine_bytes / MAX_BYTES_PER_S)
        """The least time between two saves of the same fragment."""
        self._last_due_at_s = [-math.inf] * len(values)
        """For each fragment, when `is_due` last said to save it."""
        self._in_memory: list[Version | None] = [None] * len(values)
        """For each fragment, the version in `values`. None until installed, and during updates."""
        self._on_disk: list[Version | None] = [None] * len(values)
        """For each fragment, the version that this process has last written to disk, if any."""
        self._is_stopped = False
        self._has_warned = False
        self.description: ShardDescription | None = None
        """The content of `shard.json`. It is set when the site joins, before any install."""
        self._save_queue = queue.SimpleQueue[tuple[int, Version] | None]()
        """The fragments and versions that the thread should save. None ends the thread."""
        self._thread = new_thread("shard", self._save_queued, on_crash=log_crash)

    def load(self, fragment: int) -> tuple[int, str] | None:
        """Read a fragment into the shard. Returns its version and digest, if the file is usable."""
        if self._folder is None:
            return None
        path = fragment_file(self._folder, fragment)
        try:
            values, version = read_fragment(path, self._identity)
            self._values[fragment].copy_(values)
        except FileNotFoundError:
            return None
        except READ_ERRORS as error:
            log.info("downloading fragment %d instead of reading %s: %s", fragment, path, error)
            return None
        return version

    def is_due(self, fragment: int) -> bool:
        """Whether to save the version that is installed next. Returning True starts the wait for
        the fragment's next save.
        """
        if (
            self._folder is None
            or time.monotonic() < self._last_due_at_s[fragment] + self._save_interval_s
        ):
            return False
        self._last_due_at_s[fragment] = time.monotonic()
        return True

    @contextmanager
    def changing(self, fragment: int, version: Version, saves: bool) -> Iterator[None]:
        """Wrap the update of a fragment's shard to `version`. With `saves`, it is saved
        afterwards.
        """
        self._in_memory[fragment] = None
        yield
        self._in_memory[fragment] = version
        if saves and self._folder is not None:
            if self._thread.ident is None:  # it hasn't been started yet
                self._thread.start()
            self._save_queue.put((fragment, version))

    def stop(self, limit_s: float) -> None:
        """Wait up to `limit_s` for the queued files to be written, and drop the rest."""
        self._save_queue.put(None)
        if self._thread.is_alive():
            self._thread.join(limit_s)
        self._is_stopped = True

    def finish(self, keep_files: bool) -> None:
        """Bring the files up to date with the final model, or else delete them."""
        if self._folder is None:
            return
        if not keep_files:
            with suppress(OSError):
                delete_own(self._folder, IN_MODEL_COPY)  # only the file names that Atoll uses
            return
        if self._thread.is_alive():
            self._thread.join()
        for fragment, version in enumerate(self._in_memory):
            if version is not None and version is not self._on_disk[fragment]:
                self._save(self._folder, fragment, version)

    def _save_queued(self) -> None:
        assert self._folder is not None
        for fragment, version in iter(self._save_queue.get, None):
            if self._is_stopped:
                return
            self._save(self._folder, fragment, version)

    def _save(self, folder: Path, fragment: int, version: Version) -> None:
        """Try to save a fragment. Training goes on if that fails, with a single warning."""
        temporary = folder / "new"
        try:
            self._write(temporary, fragment, version)
        except OSError as error:
            if not self._has_warned:
                log.warning("a restart will download the whole model again: %s", error)
            self._has_warned = True
        finally:
            with suppress(OSError):
                delete_file(temporary)

    def _write(self, temporary: Path, fragment: int, version: Version) -> None:
        """Write a fragment to `temporary`, and rename that over the fragment's file."""
        if self._in_memory[fragment] is not version:  # a newer install has come first
            return
        values, folder = self._values[fragment], temporary.parent
        folder.mkdir(parents=True, exist_ok=True)
        # Write the description with the first file, as the folder may have one from another run.
        is_described = any(self._on_disk) and (folder / DESCRIPTION_FILE).exists()
        if self.description is not None and not is_described:
            write_whole(folder / DESCRIPTION_FILE, msgspec.json.encode(self.description).decode())
        version_json = json.dumps([version.version, version.digest])
        metadata = {
            "about": self._identity,
            "version": version_json,
            "crc32": _crc(values, version_json),
            "share_done": str(self._share_done()),
        }
        if shutil.disk_usage(folder).free < values.nbytes + MIN_FREE_BYTES:
            raise OSError(f"{folder} would leave less than {MIN_FREE_BYTES >> 20} MiB free")
        with temporary.open("wb") as file:
            file.write(_header(values, metadata))
            file.write(byte_view(values))
        if self._in_memory[fragment] is version:  # otherwise an install changed it meanwhile
            temporary.replace(fragment_file(folder, fragment))
            self._on_disk[fragment] = version
