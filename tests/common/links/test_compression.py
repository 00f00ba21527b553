"""Reports mostly repeat each other, so they take little of a thin link."""

from __future__ import annotations

import socket
import threading
from contextlib import closing, suppress
from pathlib import Path
from queue import SimpleQueue

import pytest

from atoll.common.links.control_link import ControlLink
from atoll.common.links.endpoint import endpoint_of
from atoll.common.protocol.frames import encode
from atoll.common.protocol.passes import Role
from atoll.core import events as ev
from atoll.core.messages import LearnerReport
from syncer.client import DEADLINE_S, SECRET, Client, operators_invite, serving, settings_of


def forward(source: socket.socket, target: socket.socket, sizes: SimpleQueue[int]) -> None:
    with suppress(OSError):
        while chunk := source.recv(1 << 16):
            sizes.put(len(chunk))
            target.sendall(chunk)


@pytest.mark.parametrize(("role", "is_compressed"), [(Role.TRUSTED, True), (Role.LEARNER, False)])
def test_only_trusted_reports_are_compressed(
    tmp_path: Path, role: Role, is_compressed: bool
) -> None:
    told, sent, received = SimpleQueue[object](), SimpleQueue[int](), SimpleQueue[int]()
    with (
        serving(tmp_path, settings_of(), new=True) as service,
        closing(socket.create_server(("127.0.0.1", 0))) as listener,
    ):
        client = Client(service.address.port)
        with closing(client.http):
            client.bring_layout()
        invite = operators_invite(listener.getsockname()[1]).with_pass(SECRET, "a", role)
        link = ControlLink(endpoint_of(invite), told.put)
        link.connect()
        with (
            listener.accept()[0] as near,
            socket.create_connection(("127.0.0.1", service.address.port)) as far,
        ):
            for ends in ((near, far, sent), (far, near, received)):
                threading.Thread(target=forward, args=ends, daemon=True).start()
            assert told.get(timeout=DEADLINE_S) == ev.LinkUp()
            sent.get()  # the handshake
            for number in (1, 2):
                frame = encode(LearnerReport("a", "p1", client.layout.fingerprint(), number))
                link.send(frame)
                num_bytes = sent.get(timeout=DEADLINE_S)
            assert "incarnation" in str(told.get(timeout=DEADLINE_S)), "the syncer understood"
            link.close(DEADLINE_S)
    assert (num_bytes < len(frame) / 10) == is_compressed
