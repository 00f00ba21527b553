"""Gives the user's machine access to the status of a syncer that may be on another machine.

`atoll up`, `watch`, `ls`, `export` and `down` all poll the syncer (the run's coordinator) through a
`Watcher`. A watcher asks the syncer at the address in its *invite*, the run's credentials. If the
syncer doesn't answer, the watcher reads the last saved status from its `blobs`, if it has any.

While the syncer runs, `reaching` connects a watcher to it. After it has exited, `read_saved_status`
downloads the last status that it saved. Both use the syncer's *engine*, which knows how to access
its machine (SSH, Slurm and so on).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from atoll.common.protocol.invite import Invite
from atoll.common.store.log.documents import HISTORY, STATUS
from atoll.common.store.places import store_at
from atoll.common.watcher import Watcher
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.node.part import Part, syncers_store


@contextmanager
def reaching(engine: Engine, syncer: Part, invite: Invite) -> Iterator[Watcher]:
    """Yield a watcher that is connected to the syncer. Raises EngineError.

    If the run has a store (a bucket or shared folder), the watcher reads that. Otherwise the engine
    provides an address, such as an SSH tunnel's, which is valid until the context ends.
    """
    if invite.store:
        yield Watcher(invite, None)
        return
    with engine.connect_to_syncer(syncer.port) as address:
        # If the syncer runs on this machine, its last status stays readable after it exits.
        is_saved_here = engine.on == HERE and engine.folder.invite.exists()
        saved_files = engine.folder.blobs() if is_saved_here else None
        yield Watcher(replace(invite, addresses=(address,)), saved_files)


def read_saved_status(watcher: Watcher, engine: Engine, stack: ExitStack) -> None:
    """Download an exited syncer's saved status and history, and make `watcher` read them.

    The downloaded files are deleted when `stack` closes. Raises EngineError.
    """
    remote_store = syncers_store(watcher.invite.run, watcher.invite.run_id)
    # Each of the two documents is a folder in the store.
    document_folders = [remote_store / "doc" / name for name in (STATUS, HISTORY)]
    local_store = stack.enter_context(TemporaryDirectory(prefix="atoll-"))
    for node in engine.files(SYNCER):  # access to the syncer's files on each of its machines
        files = [file for file in node.new_files() if file.path.parent in document_folders]
        node.download(
            {file: Path(local_store, file.path.relative_to(remote_store)) for file in files}
        )
    watcher.blobs = store_at(local_store)
