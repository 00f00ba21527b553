"""Runs a merger in a child process: `main` runs there, and `MergerProcess` is the syncer's handle.

A *merger* receives, merges and serves a share of the model's *tiles* (chunks of tensors).

The child gets two sockets. One carries calls in both directions (`pipe.py`): the syncer makes
`MergerCalls`, and the merger makes `GateCalls` to ask the syncer whether it may serve a request.
Through the other, the syncer hands over the file descriptors of learners' connections before TLS
has begun. So the run needs only one port, and no tensor data passes through the syncer.

The child exits as soon as the syncer's end is closed, even if the syncer was killed.
"""

from __future__ import annotations

import gc
import importlib
import logging
import os
import signal
import socket
import struct
import subprocess
import sys
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from atoll.syncer.merger import MergerLost
from atoll.syncer.merger.orders import GateCalls, MergerCalls, MergerSetup, Permit, TileRequest
from atoll.syncer.merger.pipe import Pipe, read_first
from atoll.threads import OnCrash, thread_pool

HANDOVER_MESSAGE = struct.Struct("<QI")
"""Sent with a handed-over connection: its number, and its *lane* (which tiles it carries)."""
MAX_CALLS = 64
"""How many of the syncer's calls a merger works on at once."""
KEEP_MEMORY = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_MMAP_MAX_": "0",
    "MALLOC_TRIM_THRESHOLD_": str(1 << 40),
}
"""Makes glibc reuse freed memory. Getting fresh pages for each tile costs more than merging it."""

log = logging.getLogger("atoll.syncer")


class MergerProcess:
    """A `MergerHandle` for a child process. Calls and connections wait in the sockets until the
    process is ready.
    """

    def __init__(self, setup: MergerSetup, gate: GateCalls, on_lost: OnCrash) -> None:
        calls, their_calls = socket.socketpair()
        self._connections, their_connections = socket.socketpair(type=socket.SOCK_DGRAM)
        self._connections.setblocking(False)
        descriptors = (their_calls.fileno(), their_connections.fileno())
        with their_calls, their_connections:
            self.process = subprocess.Popen(
                # -P: never import files that happen to be in the current folder
                [sys.executable, "-P", "-m", __name__, *map(str, descriptors)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                pass_fds=descriptors,
                env=KEEP_MEMORY | dict(os.environ),
                process_group=0,  # Ctrl-C is for the syncer, which stops its mergers last
            )
        self._number = setup.number
        self._on_lost = on_lost

        def call_gate(method: str, arguments: tuple[Any, ...]) -> Any:
            return getattr(gate, method)(*arguments)

        self._pipe = Pipe(
            calls, ours=GateCalls, start=call_gate, theirs=MergerCalls, on_lost=self._lost
        )
        self._pipe.open(first=setup)  # `main` reads this with `read_first`

    def call(self, method: str, *args: Any) -> Future[Any]:
        """Start one of `MergerCalls` in the process."""
        return self._pipe.call(method, *args)

    def hand_over(self, connection: socket.socket, number: int, lane: int) -> None:
        """Pass a connection to the process. If the process is far behind, the connection is closed,
        and the client has to reconnect.
        """
        with connection, suppress(OSError):
            message = HANDOVER_MESSAGE.pack(number, lane)
            socket.send_fds(self._connections, [message], [connection.fileno()])

    def close(self) -> None:
        """Kill the process. That is safe, because a merger has nothing to save."""
        self.process.kill()
        self.process.wait()
        self._pipe.close()
        self._connections.close()

    def _lost(self, error: Exception) -> None:
        """Report that the process is gone, and how it ended."""
        if isinstance(error, MergerLost):
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(5.0)
            how = f"has ended with code {self.process.returncode}"
            if self.process.returncode == -signal.SIGKILL:
                how = "was killed, perhaps because this machine ran out of memory"
            error = MergerLost(f"merger {self._number} (process {self.process.pid}) {how}")
        self._on_lost(error)


class _RemoteGate:
    """Implements `GateCalls` in the child, by forwarding the calls to the syncer."""

    def __init__(self, pipe: Pipe) -> None:
        self._pipe = pipe

    def admit(self, request: TileRequest) -> Future[Permit]:
        return self._pipe.call("admit", request)

    def done(self, learner: str, upload: int, received: int, sent: int) -> None:
        """Report a finished request, with the bytes `received` and `sent`. Expects no answer."""
        self._pipe.tell("done", learner, upload, received, sent)


def import_merger() -> None:
    """Import torch and the merger's modules, and hide their objects from the garbage collector.
    Otherwise it slows the import down, and each full collection stops all threads to visit them.
    """
    if "torch" in sys.modules:
        return  # other code shares this process, so leave its collector alone
    gc.disable()
    importlib.import_module("atoll.syncer.merger.server")
    gc.freeze()
    gc.enable()


def main(calls: socket.socket, connections: socket.socket) -> None:
    """Run a merger until the syncer is gone."""
    # systemd and Slurm send this to all processes at once, but the syncer needs its mergers to shut
    # down cleanly. It kills them afterwards.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    import_merger()
    from atoll.common.protocol.tls import server_context
    from atoll.common.store.places import store_at
    from atoll.syncer.merger.merger import Merger
    from atoll.syncer.merger.server import TileServer

    body = read_first(calls)
    if not body:  # the syncer is already gone
        return
    setup = msgspec.msgpack.decode(body, type=MergerSetup)
    logging.basicConfig(format=f"%(asctime)s %(levelname)s merger {setup.number}: %(message)s")
    merger = Merger(setup, store_at(setup.store))
    threads = thread_pool("call", MAX_CALLS)

    def call_merger(method: str, arguments: tuple[Any, ...]) -> Future[Any]:
        return threads.submit(getattr(merger, method), *arguments)

    pipe = Pipe(calls, ours=MergerCalls, start=call_merger, theirs=GateCalls, on_lost=_exit)
    pipe.open()
    tls = server_context(*map(Path, setup.tls)) if setup.tls else None
    server = TileServer(merger, _RemoteGate(pipe), tls, _exit)
    while True:
        message, descriptors, *_ = socket.recv_fds(connections, HANDOVER_MESSAGE.size, 1)
        for descriptor in descriptors:  # none if this process has too many open files
            server.serve(socket.socket(fileno=descriptor), *HANDOVER_MESSAGE.unpack(message))


def _exit(error: Exception) -> None:
    """Exit at once, from any thread. Files are complete or absent, so that is always safe."""
    is_bug = not isinstance(error, MergerLost)
    if is_bug:
        log.error("this merger can't continue", exc_info=error)
    os._exit(1 if is_bug else 0)


if __name__ == "__main__":
    main(*(socket.socket(fileno=int(descriptor)) for descriptor in sys.argv[1:]))
