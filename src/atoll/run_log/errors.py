"""The errors of a run's log."""

from __future__ import annotations

from atoll.blobs.errors import StoreError


class LogDamaged(StoreError):
    """A file of the run is damaged or missing."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(
            f"{name} is damaged: {reason}. Nothing was changed. Restore the file from a backup"
        )


class OtherVersion(StoreError):
    """The run was written by another version of Atoll."""

    def __init__(self, name: str, refused: str) -> None:
        super().__init__(f"the run ({name}) {refused}")


class Fenced(StoreError):
    """Another process owns the run now. This one must stop writing."""

    def __init__(self, winner: str, by_rollback: bool = False) -> None:
        super().__init__(
            f"another syncer has taken over this run: {winner}. Stopping; nothing is lost"
        )
        self.by_rollback = by_rollback


class RunNotFound(StoreError):
    """There is no run at this location."""


class RunExists(StoreError):
    """There is already a run at this location."""
