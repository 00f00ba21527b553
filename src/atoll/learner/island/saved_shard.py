"""Keeps a process's shard of the published model on disk, so that a restart downloads little.

Each fragment has a file, which a thread rewrites after an install, at a limited rate. The first
process says which installs are saved, so all processes have the same version of a fragment, unless
they died in the middle. Such a fragment is downloaded again, and so is one whose file is damaged,
from another run, or from a model that was sharded differently.

The rate limit means that the files may be a few versions old. That only happens with a link that is
about as fast as that rate, and then downloading is quick too.
"""

from __future__ import annotations

import json
import logging
import math
import queue
import shutil
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from safetensors import SafetensorError, safe_open
from torch import Tensor

from atoll.learner.checkpoint import WRITTEN_PER_S, begin_file
from atoll.tensors.published import Version
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import log_crash, new_thread

EVERY_S = 5.0
"""A fragment is saved at most this often."""

log = logging.getLogger("atoll.learner")


class SavedShard:
    """The files in `folder`, if there is one. `about` identifies the run and the shard."""

    def __init__(self, folder: Path | None, about: str, values: Sequence[Tensor]):
        self._folder, self._about, self._values = folder, about, values
        self._saved_s = [-math.inf] * len(values)
        self._current: list[Version | None] = [None] * len(values)
        self._wanted = queue.SimpleQueue[tuple[int, Version] | None]()
        self._thread = new_thread("shard", self._run, on_crash=log_crash)

    def load(self, fragment: int) -> tuple[int, str] | None:
        """Read a fragment into the shard. Returns its version and digest, if the file is usable."""
        if self._folder is None:
            return None
        path = self._folder / f"{fragment}.safetensors"
        try:
            with safe_open(path, "pt") as file:
                said = file.metadata() or {}
                if said.get("about") != self._about:
                    raise ValueError("it is from another run, or another number of processes")
                self._values[fragment].copy_(file.get_tensor("values"))
            version, digest = json.loads(said["version"])
            if said["crc32"] != self._crc(fragment, said["version"]):
                raise ValueError("it is damaged")
        except FileNotFoundError:
            return None
        except (OSError, SafetensorError, LookupError, ValueError, RuntimeError) as error:
            log.warning("downloading fragment %d instead of reading %s: %s", fragment, path, error)
            return None
        return version, digest

    def _crc(self, fragment: int, version: str) -> str:
        return str(zlib.crc32(byte_view(self._values[fragment]), zlib.crc32(version.encode())))

    def is_due(self, fragment: int) -> bool:
        """Whether to save the version that is installed next."""
        pause_s = max(EVERY_S, sum(each.nbytes for each in self._values) / WRITTEN_PER_S)
        if self._folder is None or time.monotonic() < self._saved_s[fragment] + pause_s:
            return False
        self._saved_s[fragment] = time.monotonic()
        return True

    @contextmanager
    def changing(self, fragment: int, version: Version, saves: bool) -> Iterator[None]:
        """The shard becomes this version inside the block."""
        self._current[fragment] = None
        yield
        self._current[fragment] = version
        if saves and self._folder is not None:
            if self._thread.ident is None:
                self._thread.start()
            self._wanted.put((fragment, version))

    def stop(self, limit_s: float) -> None:
        """Finish the files that are due, if there is time."""
        self._wanted.put(None)
        if self._thread.is_alive():
            self._thread.join(limit_s)
        self._current = [None] * len(self._values)

    def remove(self) -> None:
        """Delete the files: the run is over."""
        if self._folder is not None:
            shutil.rmtree(self._folder, ignore_errors=True)

    def _run(self) -> None:
        assert self._folder is not None
        has_warned = False
        while (item := self._wanted.get()) is not None:
            new = self._folder / "new"
            try:
                self._write(new, *item)
            except OSError as error:
                if not has_warned:
                    log.warning("a restart will download the whole model again: %s", error)
                has_warned = True
            finally:
                with suppress(OSError):
                    new.unlink(missing_ok=True)

    def _write(self, new: Path, fragment: int, version: Version) -> None:
        if self._current[fragment] is not version:
            return
        text = json.dumps([version.version, version.digest])
        said = {"about": self._about, "version": text, "crc32": self._crc(fragment, text)}
        new.parent.mkdir(parents=True, exist_ok=True)
        with new.open("wb") as file:
            begin_file(file, new, {"values": self._values[fragment]}, said)
            file.write(byte_view(self._values[fragment]))
        if self._current[fragment] is version:  # otherwise it changed while we read it
            new.replace(new.with_name(f"{fragment}.safetensors"))
