"""Builds a tar file in memory, whose files only their owner can read once they are unpacked."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Mapping


def pack_private(files: Mapping[str, bytes]) -> bytes:
    """Build an uncompressed tar file from names and contents. The files have mode 0600."""
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, body in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(body), 0o600
            tar.addfile(entry, io.BytesIO(body))
    return packed.getvalue()
