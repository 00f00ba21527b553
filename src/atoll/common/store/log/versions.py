"""Reads from a run's log which files hold the newest version of each fragment of the model.

`stored_model` does this once, and `LogFollower` keeps up with a growing log. Neither reads the
values themselves (`values.py` does), so they are quick for a model of any size.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from atoll.common.store.interface import Blobs
from atoll.common.store.log import LogDamaged, RunNotFound
from atoll.common.store.log.chain import Chain, extended, fragment_and_version_of
from atoll.common.store.log.entries import Fact, Folded, LaidOut, NewVersion
from atoll.common.store.log.reader import Recovered, Trimmed, read_run
from atoll.tensors import Layout


@dataclass(frozen=True)
class StoredModel:
    """The layout, and each fragment's files. Early in a run, some fragments are missing."""

    layout: Layout
    chains: dict[int, Chain]

    def apply(self, facts: Iterable[Fact]) -> None:
        """Update the chains with these facts from the log."""
        for fact in facts:
            if isinstance(fact, NewVersion):
                fragment = fact.merge.fragment
                self.chains[fragment] = extended(self.chains.get(fragment), fact.stored)
            elif isinstance(fact, Folded):
                fragment = fragment_and_version_of(fact.stored.name)[0]
                self.chains[fragment] = self.chains[fragment].folded(fact.stored)


def stored_model(run: Recovered) -> StoredModel | None:
    """The newest version of each fragment; None if the run has no layout yet."""
    laid_out = (fact.layout for fact in run.facts if isinstance(fact, LaidOut))
    layout = run.snapshot.layout if run.snapshot else next(laid_out, None)
    if layout is None:
        return None
    model = StoredModel(Layout.from_dict(layout), dict(run.snapshot.chains) if run.snapshot else {})
    model.apply(run.facts)
    return model


class LogFollower:
    """Follows a run's model by reading its log, without asking the syncer. `model` has the result.

    Raises `RunNotFound` if there is no run, or no learner has joined it yet.
    """

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._begin()

    def _begin(self) -> None:
        """Read the run from its newest snapshot."""
        run = read_run(self._blobs)
        found = stored_model(run)
        if found is None:
            raise RunNotFound("no site has joined yet")
        self._end, self.model = run.end, found

    def reach(self, fragment: int, version: int) -> None:
        """Read the log until `model` has this version of a fragment, or until the log ends.

        If the syncer has announced the version, this usually doesn't need to list the store.
        """
        entries, chains = self._end.read_to_end(), self.model.chains
        try:
            while fragment not in chains or chains[fragment].version < version:
                entry = next(entries, None)
                if entry is None:
                    return
                self.model.apply(entry.facts)
        except (Trimmed, LogDamaged):  # probably just deleted; real damage will raise again
            self._begin()
