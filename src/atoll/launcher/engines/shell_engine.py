"""The base of the SSH and Slurm engines, which log in to machines and run Bash code there.

Each *part* of a run (the syncer or a site) has a folder on those machines. This class uploads,
reads and removes these folders. Its subclasses start, poll and stop the parts.

`function_call("folders.sh", "print_log", ...)` builds the Bash code that calls a function from one
of the scripts in `launcher/scripts/`. `Shell.run(code, name)` then runs that code on one machine,
with `$part` as the folder of the part with that name.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from shlex import join, quote

from atoll.core.wording import printable
from atoll.deleting import PACKAGES, REMOTE_NAMES
from atoll.launcher.atoll_package import own_package
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import Leftover, copies_in, host_keys_in, leftovers_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.chosen_folders import stamp_pattern
from atoll.launcher.engines.part_files import PartFiles
from atoll.launcher.engines.shell import Shell
from atoll.launcher.node.part import Part, SshTunnel
from atoll.launcher.node.start_files import files_to_start
from atoll.launcher.node.tunnel import (
    CONNECT_S,
    SSH,
    heartbeat_command,
    reverse_options,
)
from atoll.launcher.private_tar import pack_private
from atoll.launcher.scripts import function_call

SCANS = ("ed25519", "ed25519", "ed25519,ecdsa,rsa")
"""The key types that each try asks an SSH server for. Each type takes a connection, and by default
a server drops those beyond ten, so one failed try proves nothing.
"""


class ShellEngine(Engine):
    """Manages the parts' folders at `logins`, such as "me@box". `Engine` documents the methods."""

    has_shell = True

    def __init__(self, on: str, run: str, folder: RunFolder, logins: Sequence[str]) -> None:
        super().__init__(on, run, folder)
        self._shells = [Shell(login, run, folder) for login in logins]
        """A shell on each machine, in the order of the nodes' ranks."""
        self._first_shell = self._shells[0]
        """The shell on the machine with rank 0. A syncer at this place runs there."""

    @property
    def ssh_destinations(self) -> list[list[str]]:
        return [shell.ssh_args for shell in self._shells if shell.ssh_args]

    def prepare(self, part: Part, work: bytes | None) -> None:
        for shell in self._shells:
            self._prepare_machine(shell, part, work)

    def _prepare_machine(self, shell: Shell, part: Part, work: bytes | None) -> None:
        """Upload a part's files, and run its setup. `work` is the packed working folder."""
        candidates = []  # where to put the files, if not in the home folder
        chosen = part.table.folder  # the part's `folder` in the run file; usually empty
        if chosen:
            shell.chosen_folders.record(part.name, chosen)
            candidates = shell.chosen_folders.candidates(part.name, chosen)
        files = files_to_start(part, work)
        atoll_digest = ""
        if part.brought:  # the part comes with a copy of Atoll, so the machine needs none
            archive, atoll_digest = own_package()
            files[f"{PACKAGES}/atoll.tgz"] = archive
        pattern = stamp_pattern([*self.folder.run_ids, part.run_id])
        code = function_call(
            "folders.sh", "prepare_part", part.run_id, pattern, atoll_digest, *candidates
        )
        shell.run(code, part.name, pack_private(files), is_slow=True)

    def probe(self, part: Part) -> None:
        """Test the connection to the syncer. Slurm tests from the login node, to skip the queue."""
        self._first_shell.run('bash "$part/start.sh" probe', part.name, is_slow=True)

    def can_reach_ssh_server(self, tunnel: SshTunnel) -> bool:
        # From this place, a private address may lead to a different machine, so compare host keys.
        hosts_and_ports = [word for route in tunnel.routes for word in route]
        for key_types in SCANS:
            code = function_call("ssh.sh", "scan_host_keys", key_types, CONNECT_S, *hosts_and_ports)
            output = self._first_shell.run(code)
            has_proxy = output.endswith("proxy\n")  # the scan can't test a route through a proxy
            if has_proxy or host_keys_in(output) & host_keys_in(tunnel.host_keys):
                return True
            time.sleep(random.random())  # so that the sites don't all try again at once
        return False

    def forwards_from_sites(self, port: int) -> list[list[str]]:
        remote = [shell for shell in self._shells if shell.ssh_args]  # empty for this machine
        ssh = [*SSH, *reverse_options(port)]
        return [[*ssh, *shell.ssh_args, heartbeat_command()] for shell in remote]

    def copy_command(self, folder: str) -> str:
        *options, login = self._first_shell.ssh_args or [""]  # such as -p 2222 me@box
        if not login or len(self._shells) > 1:  # the folder is local, or on several machines
            return ""
        scp_options = ["-P" if word == "-p" else word for word in options]
        copy = join(["scp", "-r", *scp_options, f"{login}:{folder}"])
        name = quote(f"{self.run}-on-{login.rpartition('@')[2]}")
        # Not into the project: there, Atoll and Git would take it for one of the user's folders.
        return f"mkdir -p ~/atoll-leftovers; {copy} ~/atoll-leftovers/{name}"

    def logs(self, name: str, num_lines: int) -> str:
        code = function_call("folders.sh", "print_log", num_lines)
        # The first node's log comes last, where the user sees it.
        return "".join(shell.run(code, name) for shell in reversed(self._shells))

    def files(self, name: str) -> list[PartFiles]:
        return [PartFiles(shell, name) for shell in self._shells]

    def remove(self, name: str) -> list[Leftover]:
        assert name, "without a name, this would move the whole run"
        # `REMOTE_NAMES` matches Atoll's own files. The code lists the other files that are left.
        code = function_call("deleting.sh", "delete_part", REMOTE_NAMES)
        return [left for shell in self._shells for left in leftovers_in(shell.read(code, name))]

    def leave_run_copy(self, name: str, raw: bytes) -> None:
        self._first_shell.run(function_call("folders.sh", "save_run_copy"), name, raw)

    def read_run_copies(self) -> dict[str, bytes]:
        return copies_in(self._first_shell.run(function_call("folders.sh", "print_run_copies")))

    @contextmanager
    def locked(self) -> Iterator[None]:
        with self._first_shell.held_open(function_call("folders.sh", "hold_lock")) as first_line:
            if first_line == "busy":
                raise EngineError(
                    f"another `atoll up` is changing run {self.run!r} on {self.on}: wait for it, "
                    "then repeat this command"
                )
            yield

    def keep_packages(self, name: str) -> str:
        code = function_call("folders.sh", "set_packages_aside")
        folders = [shell.run(code, name).strip() for shell in self._shells]
        return printable(folders[0])

    def fetch_syncer_json(self) -> bytes | None:
        if len(self._shells) > 1:  # `prepare` would run one machine's setup on the others
            return None
        return self._first_shell.read(function_call("folders.sh", "print_part_json"), SYNCER)
