"""Real SSH servers on this machine. Each has its own home folder and host key. They need root."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from atoll.launcher.config.ports import free_port
from syncer.client import until

SSHD = "/usr/sbin/sshd"
START = f"""
    mount --bind "$0/passwd" /etc/passwd
    mount --bind "$0/etc" /etc/ssh
    mount -t tmpfs run /run
    [ ! -d /var/spool/cron ] || mount -t tmpfs cron /var/spool/cron
    mkdir /run/sshd
    exec {SSHD} -De -oUsePAM=no -oStrictModes=no -oPidFile=none -oListenAddress=127.0.0.1:$1
"""
"""Runs in a mount namespace of its own, so it changes nothing on this machine."""
SSHD_CONFIG = """
    HostKey /etc/ssh/ssh_host_ed25519_key
    # The tests connect hundreds of times, and the default exchange of keys is costly.
    KexAlgorithms curve25519-sha256
"""


def require_sshd() -> None:
    if os.geteuid() or not Path(SSHD).exists():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up("needs Linux, root and openssh-server")


@contextmanager
def ssh_boxes(folder: Path, names: list[str]) -> Iterator[Path]:
    """Start a server for each name, whose home is `folder/NAME`. Yields a folder with an `ssh` that
    knows these names, as a user's ~/.ssh/config would.
    """
    require_sshd()
    folder.mkdir()
    key, config = new_key(folder / "key"), ""
    with ExitStack() as stack:
        for name in names:
            port = free_port()
            stack.enter_context(_server(folder / name, key, port))
            config += f"Host {name}\n  HostName 127.0.0.1\n  Port {port}\n"
        config += f"Host *\n  User root\n  IdentityFile {folder}/key\n"
        config += f"  UserKnownHostsFile {folder}/hosts\n  StrictHostKeyChecking accept-new\n"
        (folder / "config").write_text(config)
        script = f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/config "$@"\n'
        (folder / "ssh").write_text(script)
        (folder / "ssh").chmod(0o755)
        yield folder


@contextmanager
def _server(home: Path, public_key: str, port: int) -> Iterator[None]:
    for name in (".ssh", "etc"):
        (home / name).mkdir(parents=True)
    (home / ".ssh/authorized_keys").write_text(public_key)
    new_key(home / "etc/ssh_host_ed25519_key")
    (home / "etc/sshd_config").write_text(SSHD_CONFIG)
    (home / "passwd").write_text(f"root:*:0:0::{home}:/bin/bash\nsshd:*:99:99::/:/bin/false\n")
    command = ["unshare", "--mount", "sh", "-ec", START, str(home), str(port)]
    with (home / "sshd.log").open("w") as log, subprocess.Popen(command, stderr=log) as server:
        try:
            until(lambda: is_open(port), f"the SSH server in {home}")
            yield
        finally:
            server.terminate()


def new_key(path: Path) -> str:
    subprocess.run(["ssh-keygen", "-qN", "", "-t", "ed25519", "-f", path], check=True)
    return path.with_suffix(".pub").read_text()


def is_open(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False
