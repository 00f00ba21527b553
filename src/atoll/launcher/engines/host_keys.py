"""Finds the SSH host keys that the user's `ssh` doesn't know yet, and adds them once confirmed.

Every rented machine has a new key, and Atoll runs `ssh` without a terminal, so `ssh` can't ask.
`ssh` itself does the work here: it is told to accept new keys, but into a temporary file. So a key
that has *changed* is never offered, and is refused as usual.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from shlex import join
from tempfile import NamedTemporaryFile
from typing import NamedTuple

from atoll.core.wording import printable
from atoll.launcher.engines.calls import call
from atoll.launcher.node.tunnel import SSH


class NewHostKey(NamedTuple):
    """A key that an SSH server has shown, and that isn't in the user's `known_hosts`."""

    description: str
    """The host and the key's fingerprint, for the user."""
    line: str
    """The line for `known_hosts`."""
    file: Path
    """The user's `known_hosts`."""


def ssh_config_for(ssh_args: Sequence[str]) -> dict[str, str]:
    """The user's SSH configuration for a destination, with lower-case keys."""
    lines = call(["ssh", "-T", "-G", *ssh_args]).stdout.splitlines()
    return {key: value for key, _, value in (line.partition(" ") for line in lines)}


def known_lines(config: Mapping[str, str], *other_files: str) -> str:
    """The lines for a destination in the user's and the system's known hosts, and these files."""
    host, port = config["hostname"], config["port"]
    name = config.get("hostkeyalias") or (host if port == "22" else f"[{host}]:{port}")
    files = f"{config.get('userknownhostsfile', '')} {config.get('globalknownhostsfile', '')}"
    paths = (Path(file).expanduser() for file in (*other_files, *files.split()))
    return "".join(call(["ssh-keygen", "-F", name, "-f", str(path)]).stdout for path in paths)


def new_host_keys(ssh_args: Sequence[str]) -> list[NewHostKey]:
    """The unknown keys of a destination and of its jump host. Empty if it doesn't answer, or if
    the user's `ssh` wouldn't ask about them.
    """
    config = ssh_config_for(ssh_args)
    if config.get("stricthostkeychecking") != "ask" or known_lines(config):
        return []
    user_files = config["userknownhostsfile"]
    with NamedTemporaryFile() as new_file:
        # ssh adds a new key to the first file in this list.
        accepting = [
            *SSH,
            "-oStrictHostKeyChecking=accept-new",
            "-oHashKnownHosts=no",
            "-oCheckHostIP=no",
            f"-oUserKnownHostsFile={new_file.name} {user_files}",
        ]
        # The key is shown before the login, so don't log in to a machine that isn't confirmed.
        without_login = [*accepting, "-oPreferredAuthentications=none"]
        call([*without_login, *_through_jump_host(ssh_args, config, accepting), "true"])
        lines = Path(new_file.name).read_text(encoding="utf-8").splitlines()
    file = Path(user_files.split()[0]).expanduser()
    return [NewHostKey(_describe(line), line, file) for line in lines]


def _through_jump_host(
    ssh_args: Sequence[str], config: Mapping[str, str], ssh: list[str]
) -> list[str]:
    """The destination, with its last jump host reached by `ssh`. With -J, the connection to that
    host wouldn't get our options.
    """
    if "proxyjump" not in config:
        return list(ssh_args)
    earlier, _, last = config["proxyjump"].rpartition(",")
    jump = [*ssh, *(["-J", earlier] if earlier else []), "-W", "[%h]:%p", f"ssh://{last}"]
    args = list(ssh_args)
    if "-J" in args:
        del args[args.index("-J") : args.index("-J") + 2]
    return [f"-oProxyCommand={join(jump)}", *args]


def _describe(line: str) -> str:
    _bits, fingerprint, host, kind = call(["ssh-keygen", "-lf", "-"], line.encode()).stdout.split()
    return printable(f"{host}  {fingerprint} {kind}")


def trust(keys: Iterable[NewHostKey]) -> None:
    """Add these keys to the user's known hosts."""
    for key in keys:
        key.file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        lacks_line_break = key.file.exists() and key.file.read_bytes()[-1:] not in (b"", b"\n")
        with key.file.open("a", encoding="utf-8") as file:
            file.write("\n" * lacks_line_break + f"{key.line}\n")
