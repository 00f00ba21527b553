"""What a site has seen its model receive. `learner/adapter/inputs.py` observes it, and
`workload/batch_check.py` compares the sites.

A site sends checksums of a few *samples* of its inputs. Each is `SAMPLE_BATCHES` batches in a row,
and they begin at batch 0, 16, 32, 64, and so on.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

SAMPLE_BATCHES = 16
"""With eight different batches, two shuffles agree by chance less than once in 40,000."""


class Sliced(NamedTuple):
    """How far a sliced loop has come. Positions count samples in the run's order."""

    seat: int = 0
    """The seat whose slices it trains on."""
    position: int = 0
    """The end of the last batch that it has trained on."""
    drawn: int = 0
    """The end of the last batch that its loader has prefetched."""
    whole_steps: float = 0.0
    """What its steps come to. Four steps on half of each batch make 2."""


class Received(NamedTuple):
    """Since this process joined. Everything is 0 if the model's inputs can't be seen."""

    num_samples: int = 0
    """The rows that went into the model, in all of the site's processes."""
    first_step_samples: int = 0
    """Those of the first step."""
    sample: int = 0
    """A sample is a few batches in a row. This numbers the latest by its first batch."""
    checksum: str = ""
    """The keyed checksum of that sample; empty if there is none yet."""
    stream_position: int = 0
    """How far the site has read in its stream, if it has one (`workload/seats.py`)."""
    skipped: int = 0
    """How many steps in a row a GradScaler has skipped (`method/stalls.py`)."""
    sliced: Sliced | None = None
    """None unless the loop trains on slices of its batches (`workload/slices.py`)."""


NOTHING = Received()


def sample_of(batch: int) -> int | None:
    """The first batch of the sample that has this batch, if any has."""
    first = 0 if batch < SAMPLE_BATCHES else 1 << (batch.bit_length() - 1)
    return first if batch < first + SAMPLE_BATCHES else None


def is_worth_comparing(batches: Sequence[Hashable]) -> bool:
    """Whether equal checksums would prove anything. A tiny dataset has few different batches."""
    return 2 * len(set(batches)) >= SAMPLE_BATCHES
