"""Collects what a syncer needs from its run's folder, apart from the run's settings."""

from __future__ import annotations

import msgspec

from atoll.common.observe.account import Account
from atoll.common.protocol.tls import server_context
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer.options import SyncerOptions


def syncer_options_for(folder: RunFolder, new: bool) -> SyncerOptions:
    """The options for starting the syncer of this run. `new` says whether it begins the run."""
    has_tls = folder.certificate.exists()
    earlier = Account()
    if folder.earlier_account.exists():
        earlier = msgspec.json.decode(folder.earlier_account.read_bytes(), type=Account)
    return SyncerOptions(
        folder.place,
        folder.own_secret(),
        new,
        tls=server_context(folder.certificate, folder.certificate_key) if has_tls else None,
        tapes=folder.tapes,
        uses_mailbox=folder.is_shared,  # exchange messages as files in the store
        scratch=folder.root.absolute(),
        earlier=earlier,
    )
