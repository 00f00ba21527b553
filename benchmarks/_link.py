"""Two network namespaces with one slow link between them. Needs Linux, root and iproute2.

The kernel limits the bandwidth (`tbf`). Many kernels lack `netem`, so a process adds the delay: it
reads each packet from a TUN device at one end, and writes it to the other end when its time has
come. TCP sees the delay as it would on a real link, which isn't so with a proxy.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import secrets
import select
import socket
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

DEVICE = "wan"
ADDRESSES = ("10.77.0.1", "10.77.0.2")
MTU = 9000
"""As in a cloud's network. With 1,500, adding the delay would take most of a core."""
THIN_MBIT_S, THIN_MTU = 10.0, 1500
"""A thinner link gets small packets. Its queue would hold too few large ones for TCP to fill it."""
CLONE_NEWUTS, CLONE_NEWNET = 0x4000000, 0x40000000
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000


@dataclass(frozen=True)
class End:
    """One of the two machines."""

    namespace: str
    address: str

    def command(self, *words: object) -> list[str]:
        """A command that runs on this machine."""
        return ["ip", "netns", "exec", self.namespace, *map(str, words)]

    def enter(self) -> None:
        """Move this process to the machine. Its host name becomes its address."""
        libc = ctypes.CDLL(None, use_errno=True)
        with Path("/run/netns", self.namespace).open() as file:
            if libc.setns(file.fileno(), CLONE_NEWNET) or libc.unshare(CLONE_NEWUTS):
                raise OSError(ctypes.get_errno(), f"can't enter {self.namespace}")
        socket.sethostname(self.address)

    def sent_bytes(self) -> int:
        """How much it has sent over the link."""
        found = _run(*self.command("ip", "-json", "-stats", "link", "show", DEVICE))
        return int(json.loads(found)[0]["stats64"]["tx"]["bytes"])


@contextmanager
def link(mbit_s: float, round_trip_ms: float) -> Iterator[tuple[End, End]]:
    """Two machines. Each direction of their link has the full bandwidth."""
    a, b = (End(f"atoll-{secrets.token_hex(4)}", address) for address in ADDRESSES)
    with ExitStack() as stack:
        for end in (a, b):
            _run("ip", "netns", "add", end.namespace)
            stack.callback(_run, "ip", "netns", "delete", end.namespace)
        if round_trip_ms:
            command = [sys.executable, __file__, a.namespace, b.namespace, str(round_trip_ms / 2e3)]
            pipe = subprocess.PIPE
            delay = stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe))
            assert delay.stdout is not None and delay.stdout.readline(), "the devices are there"
        else:
            peer = f"type veth peer name {DEVICE} netns {b.namespace}"
            _run(*a.command(*f"ip link add name {DEVICE} {peer}".split()))
        mtu = THIN_MTU if mbit_s < THIN_MBIT_S else MTU
        burst_bytes = max(2 * mtu, round(mbit_s * 125))  # a millisecond
        shape = f"tbf rate {mbit_s}mbit burst {burst_bytes} latency 200ms"
        for end in (a, b):
            for line in (
                "ip link set lo up",
                f"ip address add {end.address}/24 dev {DEVICE}",
                f"ip link set {DEVICE} mtu {mtu} txqueuelen 10000 up",
                f"tc qdisc add dev {DEVICE} root {shape}",
                # The usual advice for traffic that comes in bursts.
                "sysctl -q net.ipv4.tcp_slow_start_after_idle=0",
            ):
                _run(*end.command(*line.split()))
        yield a, b


def _run(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def _delay(namespaces: list[str], delay_s: float) -> None:
    """Pass packets between a new device in each namespace, until standard input closes."""
    devices = []
    for name in namespaces:
        End(name, "").enter()
        devices.append(os.open("/dev/net/tun", os.O_RDWR))
        request = struct.pack("16sH", DEVICE.encode(), IFF_TUN | IFF_NO_PI)
        fcntl.ioctl(devices[-1], TUNSETIFF, request)
    print("ready", flush=True)
    other = dict(zip(devices, reversed(devices), strict=True))
    on_the_way = deque[tuple[float, int, bytes]]()
    while True:
        wait_s = max(0.0, on_the_way[0][0] - time.monotonic()) if on_the_way else None
        for device in select.select([0, *devices], [], [], wait_s)[0]:
            if device == 0:
                return
            on_the_way.append((time.monotonic() + delay_s, other[device], os.read(device, MTU)))
        while on_the_way and on_the_way[0][0] <= time.monotonic():
            _, device, packet = on_the_way.popleft()
            try:
                os.write(device, packet)
            except OSError:
                pass  # the other end isn't up yet


if __name__ == "__main__":
    _delay(sys.argv[1:3], float(sys.argv[3]))
