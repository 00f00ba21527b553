"""Describes the merged model: its layout, how it is merged, and which files hold its values.

The model is split into fragments, which are merged separately. A fragment's files are a *chain*: a
full copy of one version, and an increment for each version since. To *fold* a chain is to restart
it at a newer full copy, so that it doesn't grow for ever.

A version is only added here after it is on disk, so everything here may be sent to learners.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import msgspec

from atoll.common.store.log.chain import Chain, Stored
from atoll.syncer.merge_choice import choose_merging
from atoll.syncer.settings import SyncerSettings
from atoll.tensors import Layout
from atoll.tensors.settings import Merging


class GlobalParameters:
    """Lists the files of each fragment's newest version. The values are in the store.

    Only the control thread, which makes the syncer's decisions, writes here. `chains` is replaced
    rather than modified, so any thread can read it without a lock.
    """

    def __init__(self, layout: Layout, settings: SyncerSettings) -> None:
        self.layout = layout
        self.fingerprint = layout.fingerprint()
        self.plain_layout = layout.to_dict()
        self.layout_json = msgspec.json.encode(self.plain_layout)
        self.chains: dict[int, Chain] = {}
        """Each fragment's files, by the fragment's number."""
        self.before_fold: dict[int, Chain] = {}
        """Each fragment's chain before its last fold. An export may still be reading it."""
        self.merging: Merging | None = None
        """The merge rule and the outer optimizer. The driver sets this once version 0 is complete,
        and `recovery.py` restores it after a restart."""
        protocol = settings.protocol.with_fragments(layout.num_fragments)
        self.settings = replace(settings, protocol=protocol)
        """The run's settings, with this layout's number of fragments as P."""

    def merging_of(self, chains: Mapping[int, Chain], training_kind: str) -> Merging | None:
        """Choose how to merge, given the files of version 0; None if a fragment is still missing.

        `training_kind` is what the first trusted site reported, such as a fine-tune. This doesn't
        set `merging`: the choice has to be logged first, with the last fragment of version 0.
        """
        if len(chains) < self.layout.num_fragments:
            return None
        # `varied` names the tensors whose initial values look trained.
        trained_tensors = {name for chain in chains.values() for name in chain.full.varied}
        return choose_merging(self.settings, self.layout, trained_tensors, training_kind)

    def put(self, fragment: int, chain: Chain) -> None:
        """Set a fragment's files, once the log has them."""
        self.chains = self.chains | {fragment: chain}

    def fold(self, fragment: int, full: Stored) -> None:
        """Restart a fragment's chain at a new full copy, once the log has that copy."""
        self.before_fold[fragment] = self.chains[fragment]
        self.put(fragment, self.chains[fragment].folded(full))
