"""Stores the model's non-weight files, such as its config and tokenizer, next to the run's log.

The first trusted site uploads them, and they are exported with the weights. Later sites' files are
only compared with the saved files. `common/protocol/model_files.py` defines the format.
"""

from __future__ import annotations

import threading
from typing import NamedTuple

import msgspec

from atoll.common.protocol import WireError
from atoll.common.protocol.model_files import ModelFiles
from atoll.common.protocol.sanitize import model_files_in
from atoll.common.store.interface import Blobs
from atoll.common.store.log import documents
from atoll.syncer import Refusal


def load_model_files(blobs: Blobs) -> ModelFiles:
    """Read the saved files. The result is empty if there are none, or they are malformed."""
    try:
        return model_files_in(documents.load(blobs, documents.MODEL_FILES))
    except WireError:
        return ModelFiles()


class EncodedFiles(NamedTuple):
    """The model's files encoded as JSON, and their `ModelFiles.conventions` (None without
    files).
    """

    body: bytes
    conventions: dict[str, str] | None


class SavedFiles:
    """The run's model files, cached because parsing a large tokenizer takes seconds. The methods
    block, so call them on a worker.
    """

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._lock = threading.RLock()
        self._cached = EncodedFiles(b"", None)

    def read(self) -> EncodedFiles:
        """Return the saved files."""
        with self._lock:
            if self._cached.conventions is None:
                files = load_model_files(self._blobs)
                conventions = files.conventions if files.texts else None
                self._cached = EncodedFiles(msgspec.json.encode(files), conventions)
            return self._cached

    def save(self, body: bytes) -> bool:
        """Save the files, unless the run already has some. Returns whether they were saved.

        Raises Refusal if they conflict with the saved ones. Also raises WireError and StoreError.
        """
        files = model_files_in(body)
        with self._lock:
            conventions = self.read().conventions
            if conventions is None:
                # So far, at most the tensors' dtypes are saved. Real files replace that record, but
                # another upload with only dtypes doesn't.
                is_new = bool(files.texts) or not load_model_files(self._blobs).dtypes
                if is_new:
                    documents.save(self._blobs, documents.MODEL_FILES, body)
                return is_new
        wrong = files.misfit(conventions)
        if wrong:
            raise Refusal(409, "conventions", wrong)
        return False
