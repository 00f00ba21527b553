"""SSH tunnels to the syncer: builds the `ssh` commands, and keeps one of them running.

The syncer is the run's coordinator, and sites are the machines that train. With a tunnel, the
syncer's machine needs no open port besides SSH. There are three uses:

    site ─► syncer            `tunnel_commands`
    user's machine ─► syncer  `forward_options`, to poll the run
    site ─► user's machine    `reverse_options`, for a site that can't reach the syncer. The user's
                              machine then *relays* its traffic (`launcher/relay.py`)

The functions only return commands and options. `Forward` runs them, and restarts them if they exit.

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
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.node.part import SshTunnel
from atoll.threads import exit_on_crash, new_thread

CONNECT_S = 5
"""How long `ssh` tries to connect to one address."""
SSH = ("ssh", "-Tax", "-oBatchMode=yes", f"-oConnectTimeout={CONNECT_S}", "-oServerAliveInterval=5")
"""`ssh` without a terminal or prompts. It notices a dead connection, and then exits. Whatever the
user's configuration says, it forwards neither their agent, with its keys, nor their display.
"""
WAIT_FOR_STDIN = "cat >/dev/null"
"""The remote command of a tunnel. It exits when the process that opened the tunnel dies."""
BEAT_S = 5.0
"""How often a tunnel's command gets a heartbeat on its standard input (`wait_for_beats.sh`)."""
POLL_S = 0.5
"""How often `Forward` checks whether its command has exited."""
PAUSE_STEP_S, LONGEST_PAUSE_S = 0.25, 10.0
"""The pause before the next command grows by this step with each failure, up to this limit."""
WORKED_S = 10.0
"""A command that has run for longer than this has worked, so the next one starts at once."""
HOST_ALIAS = "atoll-syncer"
"""The server's name in a site's file of known hosts, whichever route the site takes."""
THROUGH_PROXY = (
    f"-oProxyCommand={shlex.quote(sys.executable)} -m atoll.common.links.proxy %h %p",
    "-oProxyUseFdpass=yes",
)
"""The options with which `ssh` connects through the HTTP proxy in the site's HTTPS_PROXY."""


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


def forward_options(local_port: int, port: int) -> list[str]:
    """The `ssh` options that forward `local_port` on this machine to `port` on the server."""
    return ["-oExitOnForwardFailure=yes", "-L", f"{LOOPBACK}:{local_port}:{LOOPBACK}:{port}"]


def reverse_options(port: int) -> list[str]:
    """The `ssh` options for a reverse tunnel, from the server's `port` to this machine's."""
    return ["-oExitOnForwardFailure=yes", "-R", f"{LOOPBACK}:{port}:{LOOPBACK}:{port}"]


def heartbeat_command() -> str:
    """The remote command of a reverse tunnel. It ends the connection if the heartbeats stop."""
    return f"exec bash -c {shlex.quote(scripts.one_line('wait_for_beats.sh'))}"


def _ssh_ignoring_sigterm() -> list[str]:
    """An `ssh` command that ignores SIGTERM.

    Schedulers send SIGTERM to every process, but the learner needs its tunnel to leave the run.
    """
    # The script runs its arguments. The second "sh" is only its name, $0.
    return ["sh", "-c", scripts.one_line("ignore_signals.sh"), "sh", *SSH]


def commands_to_relay(local_port: int, relay_port: int) -> list[list[str]]:
    """The commands with which a relayed site reaches the relay: one under Slurm, and else none.

    The relay's port is opened on the machine that the user logs in to. Usually the site runs there
    too, and needs no tunnel. A Slurm job runs on another node, so it tunnels to the login node.
    """
    login_node = os.environ.get("SLURM_SUBMIT_HOST")
    if not login_node:
        return []
    options = ["-oStrictHostKeyChecking=accept-new", *forward_options(local_port, relay_port)]
    return [[*_ssh_ignoring_sigterm(), *options, login_node, WAIT_FOR_STDIN]]


def tunnel_commands(
    tunnel: SshTunnel, local_port: int, syncer_port: int, folder: Path
) -> list[list[str]]:
    """Alternative commands for a site's tunnel, in the order in which to try them.

    There is one for each address of the syncer's machine and each way of getting there. This also
    writes the key and the known hosts into `folder`.
    """
    login_options = _write_login_files(tunnel, folder)
    ssh = [*_ssh_ignoring_sigterm(), *login_options, *forward_options(local_port, syncer_port)]
    return [
        [*ssh, *way, "-p", str(ssh_port), host, WAIT_FOR_STDIN]
        for host, ssh_port in tunnel.routes
        for way in _ways_to(host)
    ]


def _write_login_files(tunnel: SshTunnel, folder: Path) -> list[str]:
    """Write the site's key and the server's host keys, and return the `ssh` options to use them."""
    key_file = folder / "tunnel.key"
    replace_private(key_file, tunnel.key.encode())
    hosts_file = folder / "tunnel.hosts"
    known_hosts = "".join(f"{HOST_ALIAS} {line}\n" for line in tunnel.host_keys.splitlines())
    replace_private(hosts_file, known_hosts.encode())
    return [
        *("-F", "none"),  # ignore the machine's SSH config
        *("-i", str(key_file)),
        "-oIdentitiesOnly=yes",
        f"-oHostKeyAlias={HOST_ALIAS}",
        f'-oUserKnownHostsFile="{hosts_file}"',
        f"-oStrictHostKeyChecking={'yes' if known_hosts else 'accept-new'}",
        *("-l", tunnel.user),
    ]


def _ways_to(host: str) -> list[list[str]]:
    """The `ssh` options for each way of reaching `host` from this machine, the preferred first."""
    from_here = list(THROUGH_PROXY) if proxy_for(host) else []
    login_node = os.environ.get("SLURM_SUBMIT_HOST")
    if not login_node:
        return [from_here]
    # Slurm's compute nodes often have no internet access, so also try a jump via the login node.
    jump = [*SSH, "-oStrictHostKeyChecking=accept-new", "-W", "[%h]:%p", login_node]
    return [from_here, [f"-oProxyCommand={shlex.join(jump)}"]]


class Forward:
    """A context manager that keeps a port forwarded.

    It runs one of `commands` at a time. When that command exits, it starts the next, in a cycle.
    """

    def __init__(self, commands: Sequence[Sequence[str]]) -> None:
        self._commands = commands
        self._last_errors: dict[int, str] = {}
        """Why each command last exited, by its index. The thread writes this, and others read."""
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
        last_beat_s = time.monotonic()
        while not self._closing.wait(POLL_S) and process.poll() is None:
            if time.monotonic() > last_beat_s + BEAT_S:
                last_beat_s = time.monotonic()
                with suppress(BrokenPipeError):
                    process.stdin.write(b"\n")

    def _run_command(self, command: Sequence[str]) -> str:
        """Run a command until it exits or the context is closed, and return its error message."""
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
        # With a proxy, ssh's own last lines only say that the proxy command has failed. The proxy
        # command's message says why, and mentions HTTPS_PROXY.
        lines = [line for line in lines if "HTTPS_PROXY" in line] or lines
        return lines[-1] if lines else f"{command[0]} has exited"

    def _keep_open(self) -> None:
        """The thread's loop: run the commands in turn until the context is closed."""
        pause_s = 0.0
        for index, command in cycle(enumerate(self._commands)):
            began_s = time.monotonic()
            self._last_errors[index] = self._run_command(command)
            # Back off, because SSH servers lock out addresses that fail too often.
            has_worked = time.monotonic() - began_s > WORKED_S
            pause_s = 0.0 if has_worked else min(LONGEST_PAUSE_S, pause_s + PAUSE_STEP_S)
            if self._closing.wait(pause_s):
                return
