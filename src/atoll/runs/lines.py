"""Appends metrics to a file, one line of JSON per record.

Write errors, such as a full disk, are logged instead of raised, so that training continues.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path

from atoll.store.disk import append_line

log = logging.getLogger("atoll.run")


class Lines:
    """A file of JSON lines. While it can't be written, lines are dropped, with a single warning."""

    def __init__(self, path: Path):
        self.path = path
        self._is_lost = False

    def add(self, record: Mapping[str, object]) -> None:
        """Append a record."""
        try:
            append_line(self.path, json.dumps(record))
        except OSError as error:
            if not self._is_lost:
                log.warning("can't write to %s right now: %s", self.path, error)
            self._is_lost = True
        else:
            self._is_lost = False
