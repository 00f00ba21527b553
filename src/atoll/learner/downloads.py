"""Keeps the versions that the driver has downloaded, until it orders their install into the model.

A download is an `Update` of one fragment: a full copy, or the *increments* (changes) since a
version that the learner has. Several downloads may arrive before one install, and are combined.
"""

from __future__ import annotations

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.tensors import Layout
from atoll.tensors.published import TileUpdate, Update, Version

MAX_WAITING_INCREMENTS = 2 * KEPT_INCREMENTS
"""While the loop pauses, increments pile up. Beyond this many, a full copy takes less memory."""


class Downloads:
    """Call `keep` for each download, and `take_update` for each install."""

    def __init__(self, layout: Layout):
        self._layout = layout
        self.newest: dict[int, Version] = {}
        """The newest version of each fragment that was downloaded, or read from the disk."""
        self._waiting: dict[int, Update] = {}
        """For each fragment, what has been downloaded since its last install was ordered."""

    def has_too_many_increments(self, fragment: int) -> bool:
        """Whether the fragment's next download should be a full copy, to save memory."""
        waiting = self._waiting.get(fragment)
        return waiting is not None and len(waiting.tiles[0].increments) >= MAX_WAITING_INCREMENTS

    def keep(self, fragment: int, update: Update) -> None:
        """Keep a downloaded version until its install is ordered."""
        waiting = self._waiting.get(fragment)
        self._waiting[fragment] = update if waiting is None else waiting.then(update)
        self.newest[fragment] = Version(update.version, update.digest, checksums=update.checksums)

    def take_update(self, fragment: int) -> Update:
        """Remove and return the update from the version that was taken last to the newest."""
        if fragment in self._waiting:
            return self._waiting.pop(fragment)
        # Nothing new was downloaded, so an empty update installs the same version again.
        newest = self.newest[fragment]
        tiles = self._layout.tiles[fragment]
        return Update(newest.version, newest.digest, [TileUpdate()] * len(tiles))

    def clear(self) -> None:
        """Forget all versions."""
        self.newest.clear()
        self._waiting.clear()
