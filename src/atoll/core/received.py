"""What a site reports about the inputs that its model has received.

The syncer uses this to catch sites that train on identical batches, which would waste their work.
`learner/adapter/inputs.py` observes the inputs, and `workload/batch_check.py` compares the sites.

A site only sends checksums of a few *windows* of its inputs. A window is `WINDOW_BATCHES`
consecutive batches, and windows begin at batch 0, 16, 32, 64, 128 and so on.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import NamedTuple

from atoll.core.sketches import Sketch

WINDOW_BATCHES = 16
"""With eight different batches, two shuffles agree by chance less than once in 40,000."""
MOST_TENSORS, MOST_STREAMS = 12, 4
"""How many of a model's inputs, and of a loop's streams, are compared."""


class StreamWindow(NamedTuple):
    """A sketch of one window of a stream, before the site has cut its slices out of it."""

    number: int
    """Which of the loop's streams it is."""
    window: int
    """The window's first batch, counted from the stream's start."""
    sketch: Sketch


class SeatProgress(NamedTuple):
    """How far a site that reads no leases has come in its seat's data (`workload/seats.py`).
    Positions count samples in the seat's order, including those that other seats train on.
    """

    seat: int = 0
    """The site's numbered place in the run."""
    setbacks: int = 0
    """`RunProgress.setbacks` when the site drew the batch."""
    position: int = 0
    """The end of the last batch that the loop has trained on."""
    drawn: int = 0
    """The end of the last batch that the loop's loader has prefetched."""
    whole_steps: float = 0.0
    """The loop's steps, counted in whole batches. Four steps on half of each batch make 2."""


class Received(NamedTuple):
    """The model's inputs since this process joined. All 0 if Atoll can't observe the inputs."""

    num_samples: int = 0
    """The samples that went into the model, in all of the site's processes."""
    first_step_samples: int = 0
    """The samples of the first step."""
    window: int = 0
    """The first batch of the window that `checksum` covers."""
    checksum: str = ""
    """The keyed checksum of the model's main input in the latest window; empty if there is none."""
    skipped: int = 0
    """How many steps in a row a GradScaler has skipped (`method/stalls.py`)."""
    progress: SeatProgress | None = None
    """None if the site reads leases, or Atoll doesn't choose its batches."""
    input_checksums: tuple[str, ...] = ()
    """The checksum of each input that has varied between that window's batches."""
    stream_windows: tuple[StreamWindow, ...] = ()
    """The latest window of each stream that a plain loop reads."""
    leased_samples: int = 0
    """How many leased samples a step uses up (`workload/reserves.py`)."""


NOTHING = Received()


def window_of(batch: int) -> int | None:
    """The first batch of the window that contains this batch; None between two windows."""
    # After the first window, each begins at a power of two.
    first = 0 if batch < WINDOW_BATCHES else 1 << (batch.bit_length() - 1)
    return first if batch < first + WINDOW_BATCHES else None


def is_worth_comparing(batches: Sequence[Hashable]) -> bool:
    """Whether at least half of a window's batches are distinct. With a tiny dataset they aren't,
    and then equal checksums would prove nothing.
    """
    return 2 * len(set(batches)) >= WINDOW_BATCHES
