"""Finds a run from what the user has passed to a command: a name, a folder or an invite file.

A run's *invite* has the syncer's address and the credentials for it. Its *log* is the syncer's
durable state. The log is in the run's folder (`run_folder.py`), unless the invite names a *store*:
a bucket or shared folder.
"""

from __future__ import annotations

import os
from pathlib import Path

from atoll.common.links import LinkError
from atoll.common.links.endpoint import find_invite
from atoll.common.protocol import AccessError
from atoll.common.protocol.invite import Invite, read_secret
from atoll.common.protocol.passes import ANYBODY, Role
from atoll.common.store.interface import Blobs
from atoll.common.store.log.identity import check_run
from atoll.common.store.places import store_at
from atoll.common.watcher import Watcher
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RUNS, RunFolder


def folder_named(name: str) -> RunFolder:
    """The folder of the run with this name."""
    return RunFolder(RUNS / name)


def file_of_run(run: str, directory: Path | None) -> Path | None:
    """Find the run file for an argument that is a file, a run's name or a run's folder.

    `directory` replaces the default folder of a run with that name. Returns None if there is no
    such file.
    """
    folders = (RunFolder(directory) if directory else folder_named(run), RunFolder(Path(run)))
    in_folders = [folder.run_file for folder in folders if folder.invite.exists()]
    candidates = (Path(run), Path(f"{run}.toml"), *in_folders)
    return next((path for path in candidates if path.is_file()), None)


def folders_here() -> list[RunFolder]:
    """The folders of the runs that were created in the working folder, with `up` or `init`."""
    roots = [root for parent in (RUNS, Path("runs"), Path()) for root in sorted(parent.glob("*/"))]
    # Unlike Path.exists, os.path.exists doesn't raise for another user's folder.
    # A machine can write NAME-output/keys/secret, but no file that is directly in NAME-output.
    folders = map(RunFolder, roots)
    return [each for each in folders if all(map(os.path.exists, (each.secret, each.invite)))]


def invite_at(path: Path) -> Invite:
    """Read the invite from a file, run folder or bucket.

    If the folder contains the run's secret, the invite gets an operator's rights.
    """
    try:
        folder = RunFolder(path)
        invite = folder.checked_invite() if folder.is_launched else find_invite(path)
        if folder.secret.exists():
            invite = invite.with_pass(read_secret(folder.secret), ANYBODY, Role.OPERATOR)
        return invite
    except (AccessError, LinkError) as error:
        raise SettingsError(str(error)) from error


def watcher_at(run: Path) -> Watcher:
    """Create a `Watcher`, which polls the status of the run with this invite file or folder."""
    invite = invite_at(run)
    # Don't open a store yet: it may be down for now.
    return Watcher(invite, None if invite.store else run_log_at(run))


def run_log_at(run: Path) -> Blobs | None:
    """Open the log of the run with this invite file or folder.

    Returns None for an invite file without a store, because that log is on the syncer's disk.
    """
    if run.is_dir():
        return RunFolder(run).blobs()
    invite = invite_at(run)
    if not invite.store:
        return None
    blobs = store_at(invite.store)
    check_run(blobs, invite.run_id)
    return blobs
