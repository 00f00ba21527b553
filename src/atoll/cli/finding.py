"""The result of one of `atoll doctor`'s checks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Finding:
    """One row of the command's output."""

    name: str
    """What was checked, such as "disk"."""
    status: Literal["ok", "warn", "fail"]
    """Only "fail" makes the command exit with 1."""
    value: str
    """What was found, such as "3.2 GB free at /runs"."""
    note: str = ""
    """What that means for a run, and the fix if there is one."""
