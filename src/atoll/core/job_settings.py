"""The `[job]` table of a run file: the user's corrections of what Atoll has guessed.

An *unedited loop* is a training script that has no calls to Atoll, so that Atoll has to work out
its model, data and length by itself. The defaults leave those guesses as they are. The fields'
docstrings become part of docs/reference/settings.md.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from atoll.core.settings import check_integer


@dataclass(frozen=True, slots=True)
class JobSettings:
    """Corrections of what Atoll has guessed about the sites' training."""

    training: Literal["auto", "supervised", "reinforcement"] = "auto"
    """`supervised` or `reinforcement`. Reinforcement learning keeps its batch and its learning
    rate."""
    model: str = ""
    """For an unedited loop: the class of the module that is merged and exported."""
    rows: int = 0
    """For an unedited loop: the samples in its training data, to tell its loader from others."""
    accumulation: int = 0
    """For an unedited loop: the batches in one optimizer step."""
    steps: int = 0
    """For an unedited loop: how many optimizer steps it takes. That is the run's length."""
    least_rows: int = 0
    """For an unedited loop: the smallest slice of a batch on which its model may train."""

    def __post_init__(self) -> None:
        for name in ("rows", "accumulation", "steps", "least_rows"):
            check_integer(name, getattr(self, name), least=0)
