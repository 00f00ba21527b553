"""Carries the traffic of sites that can't reach the syncer, through the user's own machine.

    site  <── ssh -R ──  this machine  ── ssh -L ──>  syncer

That is a process of its own, so that it outlives `atoll up`. It does what the run's folder says in
`up/relay.json`, and exits when that file is gone or the run is over. While this machine is off,
those sites are cut off like any other.
"""

from __future__ import annotations

import fcntl
import subprocess
import sys
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from dataclasses import replace

import msgspec

from atoll.common.protocol.addresses import Address
from atoll.common.store.disk import write_whole
from atoll.common.watcher import RefusedHereError, Watcher
from atoll.core.reasons import ENDED
from atoll.deleting import delete_file
from atoll.launcher.config.run_folder import LOOPBACK, RunFolder, free_port, invite_at
from atoll.launcher.config.sites import HERE
from atoll.launcher.node.part import Part
from atoll.launcher.node.tunnel import Forward
from atoll.launcher.parts import Places
from atoll.threads import log_crash, new_thread

POLL_S = 1.0


class Relay(msgspec.Struct, frozen=True):
    """`port` leads to the syncer, here and at each of the `places`."""

    syncer_on: str
    port: int
    places: tuple[str, ...]
    commands: tuple[tuple[str, ...], ...]


def saved_relay(folder: RunFolder) -> Relay | None:
    """What the relay is to do, if the run has one."""
    with suppress(FileNotFoundError):
        return msgspec.json.decode(folder.relay.read_bytes(), type=Relay)
    return None


def set_relay(folder: RunFolder, syncer: Part, relayed: Collection[str], places: Places) -> Relay:
    """Have the relay serve these places. This doesn't start it."""
    before, on = saved_relay(folder), syncer.table.on
    port = syncer.port if on == HERE else before.port if before else free_port()
    commands = [places[on].forward_to_syncer(port, syncer.port)] if on != HERE else []
    for place in relayed:
        commands += places[place].forwards_from_sites(port)
    relay = Relay(on, port, tuple(relayed), tuple(map(tuple, commands)))
    write_whole(folder.relay, msgspec.json.encode(relay).decode())
    return relay


def start_relay(folder: RunFolder) -> None:
    """Start the relay, if the run has one. A second one exits at once."""
    if folder.relay.exists():
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "atoll", "relay", str(folder.root.absolute())],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        new_thread("reaper", process.wait, on_crash=log_crash).start()


def end_relay(folder: RunFolder) -> None:
    """The run no longer needs it. Wait until it has exited."""
    delete_file(folder.relay)
    with suppress(FileNotFoundError), folder.relay_lock.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)


def keep_relay(folder: RunFolder) -> None:
    """Be the relay."""
    with suppress(BlockingIOError), folder.relay_lock.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        while (relay := saved_relay(folder)) is not None:
            with ExitStack() as stack:
                for command in relay.commands:
                    stack.enter_context(Forward([command]))
                if _is_run_over_before_change(folder, relay):
                    return


def _is_run_over_before_change(folder: RunFolder, relay: Relay) -> bool:
    watcher = Watcher(replace(invite_at(folder.root), addresses=(Address(LOOPBACK, relay.port),)))
    while saved_relay(folder) == relay:
        with suppress(RefusedHereError):  # another run's syncer has the port by now
            poll = watcher.poll()
            if not poll.answers and poll.status.get("phase") == ENDED:
                return True
        time.sleep(POLL_S)
    return False
