"""`atoll part`: what `atoll up` starts on every node. It isn't listed in `atoll --help`."""

from __future__ import annotations

import os
import signal
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import log_to_stderr
from atoll.cli.syncer import syncer
from atoll.control.access.addresses import Address
from atoll.control.access.private import read_private, replace_private
from atoll.control.access.site import MISTAKE, TOLD_TO_STOP
from atoll.core.reasons import ENDED
from atoll.launch.keeper import LOOK_S, keep_site
from atoll.launch.node_state import StateFile
from atoll.launch.part import SETTINGS, Part, part_in
from atoll.observe.status import load_status
from atoll.run.run_folder import LOOPBACK, RunFolder, invite_at
from atoll.run.sites import HERE
from atoll.run.watcher import Watcher
from atoll.store import StoreError
from atoll.threads import exit_on_crash, log_crash, new_thread


def part(
    file: Annotated[Path, typer.Argument(help="The part.json that `atoll up` has written.")],
    probe: Annotated[bool, typer.Option("--probe", help="Only try to reach the syncer.")] = False,
) -> None:
    """Run the syncer or a site of a run on this node."""
    log_to_stderr("info")
    me = read_private(file, part_in)
    if me.is_syncer:
        raise typer.Exit(_serve(me, file.parent))
    code, why = keep_site(me, file.parent, probe)
    print(f"atoll: {why}", file=sys.stderr)
    raise typer.Exit(code)


def _serve(me: Part, home: Path) -> int:
    """Run the syncer. Returns an exit code that means the same as a site's."""
    is_here = me.table.on == HERE  # then it uses the user's own run folder
    folder = RunFolder(Path(me.table.folder) if is_here else home / f"run-{me.run_id}")
    for name, text in () if is_here else me.files.items():
        (folder.root / name).parent.mkdir(parents=True, exist_ok=True)
        replace_private(folder.root / name, text.encode())
    if me.max_alone_s and not me.keeps_serving:
        new_thread("after-end", lambda: _stop_after_end(me, folder), on_crash=exit_on_crash).start()
    new_thread("ready", lambda: _report_when_ready(me, folder, home), on_crash=log_crash).start()
    try:
        syncer(folder.run_file if is_here else folder.root / SETTINGS, host=me.host)
    except typer.Exit as end:
        if end.exit_code:
            return min(end.exit_code, MISTAKE)  # don't fight a syncer that has taken over
    return 0 if _has_ended(folder) and not me.keeps_serving else TOLD_TO_STOP


def _report_when_ready(me: Part, folder: RunFolder, home: Path) -> None:
    """Then `atoll up` can tell a syncer that is slow to start from one that it can't reach."""
    invite = invite_at(folder.root)
    if not invite.store:
        invite = replace(invite, addresses=(Address(LOOPBACK, me.port),))
    watcher = Watcher(invite)
    while not watcher.look().answers:
        time.sleep(1.0)
    StateFile(home).update(stage="running")


def _has_ended(folder: RunFolder) -> bool:
    with suppress(StoreError):
        return load_status(folder.blobs()).get("phase") == ENDED
    return False


def _stop_after_end(me: Part, folder: RunFolder) -> None:
    """A syncer that is restarted after the run's end would serve the model forever."""
    going_s = time.monotonic()
    while time.monotonic() - going_s < me.max_alone_s:
        time.sleep(6 * LOOK_S)
        if not _has_ended(folder):
            going_s = time.monotonic()
    os.kill(os.getpid(), signal.SIGTERM)
