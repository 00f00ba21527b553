"""How `up`, `watch`, `ls`, `export` and `down` reach a run's syncer, or what it has saved last."""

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
    """A context in which this machine can talk to a syncer at this place. Raises EngineError."""
    with ExitStack() as stack:
        if not invite.store:
            invite = replace(invite, addresses=(stack.enter_context(engine.reach(syncer.port)),))
        is_log_here = engine.on == HERE and engine.folder.invite.exists()
        yield Watcher(invite, engine.folder.blobs() if is_log_here and not invite.store else None)


def read_saved_status(watcher: Watcher, engine: Engine, stack: ExitStack) -> None:
    """Give a watcher the status and the history from the disk of a syncer that has exited. They
    last as long as `stack`. Raises EngineError.
    """
    log = syncers_store(watcher.invite.run, watcher.invite.run_id)
    documents = [log / "doc" / name for name in (STATUS, HISTORY)]
    copy = stack.enter_context(TemporaryDirectory(prefix="atoll-"))
    for node in engine.files(SYNCER):
        files = [file for file in node.new_files() if file.path.parent in documents]
        node.download({file: Path(copy, file.path.relative_to(log)) for file in files})
    watcher.blobs = store_at(copy)
