"""SSH tunnels to the syncer: builds the `ssh` commands, and keeps one of them running.

With a tunnel, the syncer's machine needs no open port besides SSH. Sites open tunnels
(`keeper.py`), and so does the user's machine, to poll the run or to *relay* the traffic of sites
that can't reach the syncer themselves (`launcher/relay.py`).

Sites log in with a key that is made for the run. The SSH server lets that key reach the syncer's
port and nothing else (`authorized_line`). The traffic inside the tunnel also uses TLS, because
other users of either machine can connect to the forwarded port.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from typing import Self

from cryptography.hazmat.primitives import serialization as formats
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from atoll.common.links.proxy import proxy_for
from atoll.common.protocol.private import replace_private
from atoll.launcher import scripts
from atoll.launcher.config.run_folder import LOOPBACK
from atoll.launcher.node.part import SshTunnel
from atoll.threads import exit_on_crash, new_thread

CONNECT_S = 5
SSH = ("ssh", "-T", "-oBatchMode=yes", f"-oConnectTimeout={CONNECT_S}", "-oServerAliveInterval=5")
WAIT_FOR_STDIN = "cat >/dev/null"
"""The remote command of a tunnel. It exits when the process that opened the tunnel dies."""
BEAT_S = 5.0
"""How often a tunnel's command gets a heartbeat on its standard input (`wait_for_beats.sh`)."""
PAUSE_S, LONGEST_PAUSE_S = 0.5, 10.0
HOST_ALIAS = "atoll-syncer"
"""The server's name in a site's file of known hosts, whichever route the site takes."""
THROUGH_PROXY = (
    f"-oProxyCommand={shlex.quote(sys.executable)} -m atoll.common.links.proxy %h %p",
    "-oProxyUseFdpass=yes",
)


def new_key() -> str:
    """Generate a private key in OpenSSH's format."""
    return (
        Ed25519PrivateKey.generate()
        .private_bytes(formats.Encoding.PEM, formats.PrivateFormat.OpenSSH, formats.NoEncryption())
        .decode()
    )


def public_key(key: str) -> str:
    """The public key for a private key from `new_key`."""
    public = formats.load_ssh_private_key(key.encode(), None).public_key()
    return public.public_bytes(formats.Encoding.OpenSSH, formats.PublicFormat.OpenSSH).decode()


def authorized_line(public: str, port: int, comment: str) -> str:
    """The line for `authorized_keys` that lets the key `public` reach only the syncer's `port`.

    Remote forwarding can't be forbidden separately, so it is limited to port 1, which needs root.
    """
    ports = f'permitopen="{LOOPBACK}:{port}",permitlisten="{LOOPBACK}:1"'
    return f'restrict,port-forwarding,{ports},command="{WAIT_FOR_STDIN}" {public} {comment}'


def forwarding(local_port: int, port: int) -> list[str]:
    """The `ssh` options that forward `local_port` on this machine to `port` on the server."""
    return ["-oExitOnForwardFailure=yes", "-L", f"{LOOPBACK}:{local_port}:{LOOPBACK}:{port}"]


def listening(port: int) -> list[str]:
    """The `ssh` options for a reverse tunnel, from the server's `port` to this machine's."""
    return ["-oExitOnForwardFailure=yes", "-R", f"{LOOPBACK}:{port}:{LOOPBACK}:{port}"]


def wait_for_beats() -> str:
    """The remote command of a reverse tunnel. It ends the connection if the heartbeats stop."""
    return f"exec bash -c {shlex.quote(scripts.one_line('wait_for_beats.sh'))}"


def _shielded_ssh() -> list[str]:
    """An `ssh` command that ignores SIGTERM.

    Schedulers send SIGTERM to every process, but the learner needs its tunnel to leave the run.
    """
    return ["sh", "-c", scripts.one_line("ignore_signals.sh"), "sh", *SSH]


def commands_to_relay(ports: tuple[int, int]) -> list[list[str]]:
    """The command with which a Slurm node reaches the relay, whose port is on the login node.

    Empty outside Slurm, where that port is on the site's own machine. `ports` are the local port
    and the relay's port.
    """
    login = os.environ.get("SLURM_SUBMIT_HOST")
    ssh = [*_shielded_ssh(), "-oStrictHostKeyChecking=accept-new", *forwarding(*ports)]
    return [[*ssh, login, WAIT_FOR_STDIN]] if login else []


def tunnel_commands(tunnel: SshTunnel, ports: tuple[int, int], folder: Path) -> list[list[str]]:
    """Alternative commands for a site's tunnel, one for each route to the syncer's machine.

    `ports` are the local port and the syncer's port. This also writes the key and the known hosts
    into `folder`.
    """
    key, hosts = folder / "tunnel.key", folder / "tunnel.hosts"
    replace_private(key, tunnel.key.encode())
    known = "".join(f"{HOST_ALIAS} {line}\n" for line in tunnel.host_keys.splitlines())
    replace_private(hosts, known.encode())
    ssh = [*_shielded_ssh(), "-F", "none", "-i", str(key)]
    ssh += [
        "-oIdentitiesOnly=yes",
        f"-oHostKeyAlias={HOST_ALIAS}",
        f'-oUserKnownHostsFile="{hosts}"',
    ]
    ssh += [f"-oStrictHostKeyChecking={'yes' if known else 'accept-new'}", "-l", tunnel.user]
    jumps: list[list[str]] = [[]]  # the first choice is to use no jump host
    login = os.environ.get("SLURM_SUBMIT_HOST")
    if login:  # compute nodes often have no internet access, so also try via the login node
        jump = [*SSH, "-oStrictHostKeyChecking=accept-new", "-W", "[%h]:%p", login]
        jumps.append([f"-oProxyCommand={shlex.join(jump)}"])
    commands = []
    for host, port in tunnel.routes:
        for jump in jumps:
            proxy_options = jump or (THROUGH_PROXY if proxy_for(host) else ())
            commands.append(
                [*ssh, *forwarding(*ports), *proxy_options, "-p", str(port), host, WAIT_FOR_STDIN]
            )
    return commands


class Forward:
    """A context manager that keeps a port forwarded.

    It runs one of `commands` at a time. When that command exits, it starts the next, in a cycle.
    """

    def __init__(self, commands: Sequence[Sequence[str]]) -> None:
        self._commands = commands
        self._last_errors: dict[int, str] = {}
        self._closing = threading.Event()
        self._thread = new_thread("tunnel", self._keep_open, on_crash=exit_on_crash)

    @property
    def errors(self) -> str:
        """The last error of each command, joined. Empty until every command has failed once."""
        errors = dict(self._last_errors)
        has_tried_all = len(errors) == len(self._commands)
        return "; ".join(dict.fromkeys(errors.values())) if has_tried_all else ""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        self._thread.join()

    def _beat_until_exit(self, process: subprocess.Popen[bytes]) -> None:
        """Send heartbeats to the process, until it exits or the context is closed."""
        assert process.stdin is not None
        os.set_blocking(process.stdin.fileno(), False)  # not every command reads it
        beat_s = time.monotonic()
        while not self._closing.wait(PAUSE_S) and process.poll() is None:
            if time.monotonic() > beat_s + BEAT_S:
                beat_s = time.monotonic()
                with suppress(BrokenPipeError):
                    process.stdin.write(b"\n")

    def _keep_open(self) -> None:
        pause_s = 0.0
        for number, command in cycle(enumerate(self._commands)):
            began_s = time.monotonic()
            with (
                tempfile.TemporaryFile() as output,
                subprocess.Popen(
                    command, bufsize=0, stdin=subprocess.PIPE, stdout=output, stderr=output
                ) as process,
            ):
                self._beat_until_exit(process)
                process.kill()
                output.seek(0)
                lines = output.read().decode(errors="replace").strip().splitlines()
                # With a proxy, ssh's own last lines only say that the proxy command has failed.
                lines = [line for line in lines if "HTTPS_PROXY" in line] or lines
                self._last_errors[number] = lines[-1] if lines else f"{command[0]} has exited"
            # Back off, because SSH servers lock out addresses that fail too often.
            has_worked = time.monotonic() - began_s > LONGEST_PAUSE_S
            pause_s = 0.0 if has_worked else min(LONGEST_PAUSE_S, pause_s + PAUSE_S / 2)
            if self._closing.wait(pause_s):
                return
