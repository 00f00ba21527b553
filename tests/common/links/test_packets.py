"""Finding lost packets with the kernel's counters."""

from __future__ import annotations

import socket
import sys
import time
from unittest.mock import patch

import pytest

from atoll.common.links.packets import Packets, TcpCounters, read_counters
from atoll.core.troubles import LOSSY, UNSENT


def look(
    packets: Packets, found: TcpCounters, now_s: float = 0.0, is_fetching: bool = False
) -> dict[str, bool]:
    """One connection with these counters."""
    with patch("atoll.common.links.packets.read_counters", return_value=found):
        return packets.poll({socket.SocketType: is_fetching}, now_s)  # type: ignore[dict-item]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
def test_the_kernel_counts_what_was_sent() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    with listener, socket.create_connection(listener.getsockname()) as near:
        far, _ = listener.accept()
        with far:
            assert read_counters(near) == (0, 1, 0, 0), "the SYN counts as a byte"
            for _ in range(3):
                near.sendall(b"x")
                assert far.recv(1) == b"x"
            far.sendall(b"yy")
            assert near.recv(2) == b"yy"
            found = read_counters(near)
            assert found is not None and found == (0, 6, 0, 3)
    assert read_counters(near) is None, "it is closed"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells")
def test_packets_that_are_only_acknowledged_late_are_not_lost() -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    with listener, socket.create_connection(listener.getsockname()) as near:
        near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        far, _ = listener.accept()
        with far:
            for _ in range(10):
                far.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
                near.sendall(b"head")
                near.sendall(b"body")
                time.sleep(0.03)  # meanwhile, the kernel sends the body again
                far.sendall(far.recv(8, socket.MSG_WAITALL))
                near.recv(8, socket.MSG_WAITALL)
            found = read_counters(near)
    assert found is not None and found.lost <= 1  # the last one may not be reported yet


def test_upload_that_is_stuck_is_found_and_does_not_look_lossy() -> None:
    packets = Packets()
    for now_s in (0.0, 60.0):
        assert look(packets, TcpCounters(0, moved_bytes=9000, lost=0, sent=100), now_s) == {
            LOSSY: False
        }
    for waited_s in range(0, 20, 2):
        found = TcpCounters(unacked=5, moved_bytes=9300, lost=20 + waited_s, sent=130 + waited_s)
        assert look(packets, found, 62.0 + waited_s) == {LOSSY: False}
    assert look(packets, found, 82.0) == {UNSENT: True} and not packets.cannot_fetch
    assert look(packets, found._replace(unacked=0, moved_bytes=20_000), 84.0) == {LOSSY: False}


def test_download_that_is_stuck_is_found_but_a_slow_one_is_fine() -> None:
    packets = Packets()
    for now_s in range(0, 100, 10):
        assert look(packets, TcpCounters(0, now_s, 0, 1), now_s, is_fetching=True) == {}
    assert look(packets, TcpCounters(0, 90, 0, 1), 110.0, is_fetching=True) == {UNSENT: True}
    assert packets.cannot_fetch


def test_link_that_loses_many_packets_is_reported_until_it_heals() -> None:
    packets = Packets()
    assert look(packets, TcpCounters(0, 0, lost=10, sent=1000)) == {LOSSY: False}
    assert look(packets, TcpCounters(0, 0, lost=1000, sent=3000)) == {LOSSY: True}
    for sent in range(10_000, 100_000, 10_000):
        told = look(packets, TcpCounters(0, 0, lost=1000, sent=sent))
    assert told == {LOSSY: False}
