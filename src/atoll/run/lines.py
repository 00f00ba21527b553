"""Appends metrics to a file, one line of JSON per record.

A full disk never raises here, because training has to go on.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path

from atoll.blobs.disk import append_line

log = logging.getLogger("atoll.run")


class Lines:
    """`add` appends a line. Lines are lost while the disk refuses them, with one warning."""

    def __init__(self, path: Path):
        self.path = path
        self._is_lost = False

    def add(self, record: Mapping[str, object]) -> None:
        """Append a record."""
        try:
            append_line(self.path, json.dumps(record))
        except OSError as error:
            if not self._is_lost:
                log.warning("can't write to %s for now: %s", self.path, error)
            self._is_lost = True
        else:
            self._is_lost = False
