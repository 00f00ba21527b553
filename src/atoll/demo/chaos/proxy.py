"""A TCP proxy between learners and the syncer that can be slow, lossy, or broken in one direction.

    python -m atoll.demo.chaos.proxy TARGET_PORT NUM_LINKS

It doesn't need root. It is a separate process, so that it doesn't compete with the run for the GIL.
First it prints a JSON list with the port of each link on 127.0.0.1. Then it reads orders from
standard input, one JSON object per line, and answers each one with `ok`:

    {"links": [0], "up": {"mbit_s": 8}, "down": {}}   change both directions of a link (`Shape`).
                                                      `up` is towards the syncer
    {"links": [0], "act": "reset"}                    break its connections: `reset` or `half_open`
    {"frozen": [1234]}                                the IDs of the processes that a fault has
                                                      paused with SIGSTOP, and not yet resumed

When standard input closes, the proxy resumes the frozen processes and exits. That way, none of them
stays frozen if `atoll chaos` is killed.

The proxy never loses bytes. Like real packet loss under TCP, `loss` only delays them.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import signal
import socket
import struct
import sys
import time
from contextlib import suppress
from dataclasses import dataclass

from atoll.core.arithmetic import ceil_div

CHUNK_BYTES = 128 << 10
"""The most that a connection forwards at once."""
PACKET_BYTES = 1460
"""The data in one TCP packet on Ethernet."""
TURN_S = 0.02
"""On a link with a speed limit, a connection sends about this long before another gets a turn."""
RESEND_S = 0.2
"""How long a lost packet delays its connection."""
CREDIT_S = 0.005
"""When a sleep overshoots, the speed limit makes up for at most this much lost time."""
LINGER_S = 10.0
"""How long a learner may keep sending after the syncer has closed its side. Without a limit, we
would hold two file descriptors until the learner next uses the idle connection."""


@dataclass(frozen=True, slots=True)
class Shape:
    """How one direction of a link behaves."""

    mbit_s: float = 0.0
    """The speed limit, shared by all connections. 0: no limit."""
    delay_s: float = 0.0
    """Added latency."""
    loss: float = 0.0
    """The share of packets that are lost and retransmitted: at least 0, and less than 1."""
    cut: bool = False
    """Nothing gets through, but connections aren't closed."""

    @property
    def bytes_per_s(self) -> float:
        return self.mbit_s * 1e6 / 8


class Direction:
    """One direction of a link. Its shape is shared by all connections."""

    def __init__(self, shape: Shape, seed: int = 0) -> None:
        self.is_open = asyncio.Event()
        """Set unless this direction is cut. Connections wait for it before they forward anything.
        """
        self._rng = random.Random(seed)
        self._free_at_s = 0.0
        """When all bytes so far will have been sent, at the speed limit."""
        self.put(shape)

    def put(self, shape: Shape) -> None:
        """Change the shape."""
        self.shape = shape
        if shape.cut:
            self.is_open.clear()
        else:
            self.is_open.set()

    def chunk_bytes(self) -> int:
        """How many bytes a connection may send in one turn.

        On a slow link, long turns would delay the other connections by seconds, which a real link
        doesn't do.
        """
        turn_bytes = round(self.shape.bytes_per_s * TURN_S) or CHUNK_BYTES  # 0: no speed limit
        return max(PACKET_BYTES, min(CHUNK_BYTES, turn_bytes))

    def wait_s(self, num_bytes: int, now_s: float) -> float:
        """How long to delay these bytes, because of the speed limit, the delay and lost packets.

        This reserves the link for them, so that the bytes of the next call wait behind them.
        """
        shape, wait_s = self.shape, self.shape.delay_s
        if shape.mbit_s > 0:
            transfer_s = num_bytes / shape.bytes_per_s
            self._free_at_s = max(self._free_at_s, now_s - CREDIT_S) + transfer_s
            wait_s += max(0.0, self._free_at_s - now_s)
        if shape.loss > 0:
            packets = ceil_div(num_bytes, PACKET_BYTES)
            lost = sum(self._rng.random() < shape.loss for _ in range(packets))
            wait_s += lost * RESEND_S
        return wait_s


@dataclass(eq=False, slots=True)
class _ProxiedConnection:
    """The proxy's two sockets for one connection."""

    learner_end: asyncio.StreamWriter
    syncer_end: asyncio.StreamWriter
    is_half_open: bool = False
    """Whether only the syncer's end was broken. From then on, nothing is forwarded."""


class ProxiedLink:
    """A learner's link to the syncer at `port`."""

    def __init__(self, port: int, number: int) -> None:
        self.up, self.down = Direction(Shape(), 2 * number), Direction(Shape(), 2 * number + 1)
        self._port = port
        self._connections: list[_ProxiedConnection] = []

    def reset(self) -> None:
        """Break all current connections. Both ends notice."""
        for connection in self._connections:
            _break(connection.learner_end)
            if not connection.is_half_open:
                _break(connection.syncer_end)

    def half_open(self) -> None:
        """Break only the syncer's end of each connection. The learner doesn't notice."""
        for connection in self._connections:
            if not connection.is_half_open:
                _break(connection.syncer_end)
                connection.is_half_open = True

    async def connect(
        self, from_learner: asyncio.StreamReader, learner_end: asyncio.StreamWriter
    ) -> None:
        """Forward a new connection. If the link is cut, the attempt hangs, as a real one would."""
        for direction in (self.up, self.down):
            await direction.is_open.wait()
        try:
            from_syncer, syncer_end = await asyncio.open_connection("127.0.0.1", self._port)
        except OSError:
            _break(learner_end)
            return
        connection = _ProxiedConnection(learner_end, syncer_end)
        self._connections.append(connection)

        async def pump_down() -> None:
            await _pump(from_syncer, learner_end, self.down, connection)
            if not connection.is_half_open:  # otherwise the learner mustn't notice
                asyncio.get_running_loop().call_later(LINGER_S, learner_end.close)

        await asyncio.gather(_pump(from_learner, syncer_end, self.up, connection), pump_down())
        self._connections.remove(connection)
        learner_end.close()
        syncer_end.close()


async def _pump(
    source: asyncio.StreamReader,
    target: asyncio.StreamWriter,
    direction: Direction,
    connection: _ProxiedConnection,
) -> None:
    """Forward bytes in one direction until the source ends, then forward the end of stream."""
    with suppress(OSError):
        while data := await source.read(direction.chunk_bytes()):
            await direction.is_open.wait()
            await asyncio.sleep(direction.wait_s(len(data), time.monotonic()))
            if not connection.is_half_open:
                target.write(data)
                await target.drain()
    await direction.is_open.wait()
    if not connection.is_half_open:
        with suppress(OSError):
            target.write_eof()


def _break(end: asyncio.StreamWriter) -> None:
    """Close a connection with a TCP reset."""
    with suppress(OSError):
        linger = struct.pack("ii", 1, 0)  # on, for 0 seconds: closing then sends a reset
        end.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    end.transport.abort()


async def main() -> None:
    """Run the proxy until standard input closes."""
    port, num_links = int(sys.argv[1]), int(sys.argv[2])
    links = [ProxiedLink(port, number) for number in range(num_links)]
    servers = [await asyncio.start_server(link.connect, "127.0.0.1", 0) for link in links]
    print(json.dumps([server.sockets[0].getsockname()[1] for server in servers]), flush=True)
    frozen: list[int] = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        order = json.loads(line)
        frozen = order.get("frozen", frozen)
        for link in [links[number] for number in order.get("links", ())]:
            if "act" in order:
                {"reset": link.reset, "half_open": link.half_open}[order["act"]]()
            else:
                link.up.put(Shape(**order["up"]))
                link.down.put(Shape(**order["down"]))
        print("ok", flush=True)
    for pid in frozen:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    # Returning would cancel the open connections, and asyncio would print a traceback for each.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main())
