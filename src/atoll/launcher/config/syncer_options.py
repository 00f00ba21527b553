"""Collects what a syncer needs from its run's folder, apart from the run's settings."""

from __future__ import annotations

from atoll.common.protocol.passes import run_id
from atoll.common.protocol.tls import server_context
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer.options import SyncerOptions


def syncer_options_for(folder: RunFolder, new: bool) -> SyncerOptions:
    """The options for starting the syncer of this run. `new` says whether it begins the run."""
    has_tls = folder.certificate.exists()
    if run_id(folder.own_secret()) != folder.run_id:
        raise SettingsError(
            f"the run in {folder.root} was created by Atoll 0.7 or earlier: finish it with that "
            "version, or save its model with `atoll export`"
        )
    return SyncerOptions(
        folder.place,
        folder.own_secret(),
        new,
        tls=server_context(folder.certificate, folder.certificate_key) if has_tls else None,
        tapes=folder.tapes,
        uses_mailbox=folder.is_shared,  # exchange messages as files in the store
        scratch=folder.root.absolute(),
        earlier=folder.record.earlier_account,
    )
