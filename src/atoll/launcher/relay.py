"""The relay: forwards traffic through the user's machine for sites that can't reach the syncer.

    site  <── ssh -R ──  this machine  ── ssh -L ──>  syncer

`atoll up` sets the relay up when a site's connection test fails (`site_routes.py`). It runs as a
separate process, `atoll relay`, so that it outlives `atoll up`. The process is controlled through
the run's launch record: it follows changes to the record's `relay`, and exits when that is removed
or the run is over. A lock file ensures that a run has only one relay.

A *place* says where the syncer or a site runs, such as "ssh://me@box". `HERE` is this machine.
While the user's machine is off, the relayed sites are disconnected, as in any network outage.
"""

from __future__ import annotations

import fcntl
import subprocess
import sys
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from dataclasses import replace

from atoll.common.protocol.addresses import Address
from atoll.common.syncer_client import RefusedHereError
from atoll.common.watcher import Watcher
from atoll.core.reasons import ENDED
from atoll.launcher.config.launch_record import Relay
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE
from atoll.launcher.node.part import Part
from atoll.launcher.node.tunnel import Forward
from atoll.launcher.places import Places
from atoll.threads import log_crash, new_thread

POLL_S = 1.0
"""How often the relay checks its record and the run's status."""


def set_relay(folder: RunFolder, syncer: Part, relayed: Collection[str], places: Places) -> Relay:
    """Record the relay for the sites at the `relayed` places, without starting the relay.

    `places` has an engine for each place, which knows the `ssh` commands that reach it.
    """
    before = folder.record.relay
    syncer_place = syncer.table.on  # the key `on` in the syncer's table of the run's config
    commands = []
    if syncer_place == HERE:
        port = syncer.port
    else:
        # Keep the port, because the invites of relayed sites contain it.
        port = before.port if before else free_port()
        commands.append(places[syncer_place].forward_to_syncer(port, syncer.port))
    for place in relayed:
        commands += places[place].forwards_from_sites(port)
    relay = Relay(syncer_place, port, tuple(relayed), tuple(map(tuple, commands)))
    folder.update(relay=relay)
    return relay


def start_relay(folder: RunFolder) -> None:
    """Start the relay process, if the run needs one. A second relay exits at once."""
    if folder.record.relay is not None:
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "atoll", "relay", str(folder.root.absolute())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        new_thread("reaper", process.wait, on_crash=log_crash).start()


def end_relay(folder: RunFolder) -> None:
    """Remove the relay from the record, and wait until the relay process has exited."""
    folder.update(relay=None)
    with suppress(FileNotFoundError), folder.relay_lock.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)  # blocks while the relay holds its exclusive lock


def keep_relay(folder: RunFolder) -> None:
    """The main function of the relay process. Returns at once if another relay holds the lock."""
    with suppress(BlockingIOError), folder.relay_lock.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        while (relay := folder.record.relay) is not None:
            with ExitStack() as stack:
                for command in relay.commands:
                    stack.enter_context(Forward([command]))  # restarts it whenever it exits
                is_run_over = _wait_for_end_or_change(folder, relay)
                if is_run_over:
                    return


def _wait_for_end_or_change(folder: RunFolder, relay: Relay) -> bool:
    """Wait until the syncer exits at the run's end (True), or its record changes (False)."""
    invite = invite_at(folder.root)  # the syncer's addresses, and a credential for it
    watcher = Watcher(replace(invite, addresses=(Address(LOOPBACK, relay.port),)))
    while folder.record.relay == relay:
        with suppress(RefusedHereError):  # another run's syncer has the port by now
            poll = watcher.poll()
            # If the syncer doesn't answer, `status` is the last one that is known.
            if not poll.answers and poll.status.get("phase") == ENDED:
                return True
        time.sleep(POLL_S)
    return False
