"""What a site has seen its model receive. `jobs/inputs.py` observes it, and `syncer/check.py`
compares the sites.
"""

from __future__ import annotations

from typing import NamedTuple


class Received(NamedTuple):
    """Since this process joined. Everything is 0 if the model's inputs can't be seen."""

    rows: int = 0
    """The rows that went into the model, in all of the site's processes."""
    first_rows: int = 0
    """Those of the first step."""
    sample: int = 0
    """A sample is a few batches in a row. This numbers the latest by its first batch."""
    checksum: str = ""
    """The keyed checksum of that sample; empty if there is none yet."""
    stream_row: int = 0
    """How far the site has read in its stream, if it has one (`syncer/seats.py`)."""
    skipped: int = 0
    """How many steps in a row a GradScaler has skipped (`syncer/stalls.py`)."""


NOTHING = Received()
