"""Detects forks, and closes the learner's sockets in the child processes.

A DataLoader worker is a fork of the training process. If it kept the learner's sockets, a dead
learner would look connected until its workers exit. The child calls `close`, not `shutdown`, which
would end the connection for the parent as well.
"""

from __future__ import annotations

import os
import socket
import weakref
from contextlib import suppress

num_forks = 0
"""0 in the process that imported this module, 1 in its forked children, and so on."""
_open: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def keep_from_children(sock: socket.socket) -> None:
    """Close the inherited copy of this socket in every child forked from now on."""
    _open.add(sock)


def _in_child() -> None:
    global num_forks
    num_forks += 1
    for sock in list(_open):
        with suppress(OSError):
            sock.close()
    _open.clear()


os.register_at_fork(after_in_child=_in_child)
