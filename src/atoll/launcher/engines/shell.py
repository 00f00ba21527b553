"""Runs Bash code on one machine, through `ssh` or locally, for the SSH and Slurm engines.

Each *part* of a run (the syncer or a site) has the folder `~/.atoll/RUN/PART` on that machine.
Before the caller's code runs, `$run` and `$part` are set to the run's and the part's folder.

Code and data travel on standard input, separated by a zero byte (`read_code.sh`). That way no
secret shows in `ps`, and it doesn't matter which login shell the user has.

The user may choose a `folder` for a part, such as `/data` on a larger disk. Then the part's files
are in `/data/atoll-RUN-PART`, and `~/.atoll/RUN/PART` is a link to that folder.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from shlex import quote
from tempfile import TemporaryFile
from typing import IO

from atoll.common.store.disk import write_whole
from atoll.core.settings import SettingsError
from atoll.deleting import PACKAGES, REMOTE_NAMES
from atoll.launcher.atoll_package import own_package
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines.answers import Leftover, leftovers_in
from atoll.launcher.engines.calls import CALL_S, EngineError, call, last_line
from atoll.launcher.node.part import Part
from atoll.launcher.node.start_files import files_to_start
from atoll.launcher.node.tunnel import SSH
from atoll.launcher.scripts import function_call, one_line
from atoll.launcher.working_folder import pack_private

BEGIN = "--- atoll ---"
"""Printed before our code runs. Earlier output is from the user's login scripts, and is dropped."""
SSH_FAILED = 255
"""The exit code of `ssh` if it can't log in."""
MAX_LISTING_BYTES = 1 << 28
"""The most output that `Shell.read` accepts: a listing of some millions of files."""
_LOGIN = re.compile(r"(?P<login>([\w.][\w.@-]*@)?\w[\w.-]*)(:(?P<port>[0-9]{1,5}))?")


class Shell:
    """One machine. `login` is [USER@]HOST[:PORT], or empty for this machine."""

    def __init__(self, login: str, run: str, folder: RunFolder) -> None:
        self.login = login
        self._run = run
        self._folder = folder
        self._chosen_folders = folder.chosen_folders / f"at-{login}"
        """A local folder with a file PART.folder for each part whose `folder` the user has set."""
        self.ssh_args: list[str] = []
        """The destination, as arguments for `ssh`; empty for this machine."""
        if login:
            found = _LOGIN.fullmatch(login)
            if found is None:
                raise SettingsError(f"{login!r}: write HOST, USER@HOST or USER@HOST:PORT")
            port = ["-p", found["port"]] if found["port"] else []
            self.ssh_args = [*port, found["login"]]

    def run(self, code: str, name: str = "", data: bytes = b"", is_slow: bool = False) -> str:
        """Run Bash code for the part `name`, with `data` as its input, and return its output.

        Raises EngineError if the code fails. With `is_slow`, there is no time limit.
        """
        done = call(self._command, self._input(code, name, data), None if is_slow else CALL_S)
        # If the line `BEGIN` is missing, our code never ran, so the login must have failed.
        _, has_begun, output = done.stdout.partition(f"{BEGIN}\n")
        self._raise_if_failed(done.returncode if has_begun else SSH_FAILED, output, done.stderr)
        return output

    def read(self, code: str, name: str) -> bytes:
        """Run Bash code for the part `name`, and return its output as bytes."""
        with self.stream(code, name) as output:
            text = output.read(MAX_LISTING_BYTES)
            if output.read(1):
                raise EngineError("its list of files is too long: move some of them away")
        return text

    @contextmanager
    def stream(self, code: str, name: str, data: bytes = b"") -> Iterator[IO[bytes]]:
        """Run Bash code, and yield its output as a stream. Errors are raised after the block."""
        # Input and errors use files: a full pipe would block the code while we read its output.
        with TemporaryFile() as stdin, TemporaryFile() as errors:
            stdin.write(self._input(code, name, data))
            stdin.seek(0)
            with subprocess.Popen(
                self._command, stdin=stdin, stdout=subprocess.PIPE, stderr=errors
            ) as process:
                assert process.stdout is not None
                has_begun = f"{BEGIN}\n".encode() in process.stdout  # this reads up to that line
                yield process.stdout
            errors.seek(0)
            text = errors.read().decode(errors="replace")
        self._raise_if_failed(process.returncode if has_begun else SSH_FAILED, "", text)

    @property
    def _command(self) -> list[str]:
        # A login shell sets up the PATH as the user knows it.
        read_code = one_line("read_code.sh")
        remote = [*SSH, *self.ssh_args, f"bash -lc {quote(read_code)}"]
        return remote if self.ssh_args else ["bash", "-c", read_code]

    def _input(self, code: str, name: str, data: bytes) -> bytes:
        """Everything to send on standard input: our preamble, the code, a zero byte, the data."""
        select_part = function_call("folders.sh", "select_part", self._run, name)
        lines = ["echo", f"echo {quote(BEGIN)}", select_part, *self._code_to_restore_links(), code]
        return "\n".join(lines).encode() + b"\0" + data

    def _code_to_restore_links(self) -> Iterator[str]:
        """Code that restores the links to the parts for which the user has chosen a `folder`.

        A rented machine may come back with an empty home folder, while that volume is intact.
        """
        for record in self._chosen_folders.glob("*.folder"):
            candidates = self._candidate_folders(record.read_text(encoding="utf-8"), record.stem)
            yield function_call(
                "folders.sh", "restore_link", record.stem, self._stamp_pattern(), *candidates
            )

    def _stamp_pattern(self, *more_ids: str) -> str:
        """A regular expression that recognizes this run's folders on the machine.

        Each part's folder has a file `stamp`, whose text begins with the ID of its run.
        """
        return f"^({'|'.join([*self._folder.run_ids, *more_ids])})-"

    def _candidate_folders(self, chosen: str, name: str) -> list[str]:
        """A part's folder inside the user's chosen one, and a fallback if another run has it."""
        home = f"{chosen.removeprefix('~/')}/atoll-{self._run}-{name}"
        return [home, f"{home}-{self._folder.run_id}"]

    def _raise_if_failed(self, exit_code: int, output: str, errors: str) -> None:
        if exit_code == SSH_FAILED:
            why, command = last_line(errors), f"`ssh {' '.join(self.ssh_args)}`"
            fix = f"make {command} work without a password or a question"
            if "connect to host" in why:
                fix = f"check that it is on, and that {command} reaches it"
            raise EngineError(f"can't log in to {self.login} ({why}): {fix}")
        if exit_code:
            why = last_line(errors or output) or f"a command has failed with code {exit_code}"
            raise EngineError(why, output + errors, exit_code)

    def prepare(self, part: Part, work: bytes | None) -> None:
        """Upload a part's files, and run its setup. `work` is the packed working folder."""
        candidates = []
        chosen = part.table.folder  # the part's `folder` in the run file; usually empty
        if chosen:
            self._chosen_folders.mkdir(parents=True, exist_ok=True)
            write_whole(self._chosen_folders / f"{part.name}.folder", chosen)
            candidates = self._candidate_folders(chosen, part.name)
        files = files_to_start(part, work)
        digest = ""
        if part.brought:  # the part comes with a copy of Atoll, so the machine needs none
            archive, digest = own_package()
            files[f"{PACKAGES}/atoll.tgz"] = archive
        pattern = self._stamp_pattern(part.run_id)
        code = function_call(
            "folders.sh", "prepare_part", part.run_id, pattern, digest, *candidates
        )
        self.run(code, part.name, pack_private(files), is_slow=True)

    def remove(self, name: str) -> list[Leftover]:
        """Delete what Atoll has made for a part, and return where other files are left."""
        assert name, "without a name, this would move the whole run"
        code = function_call("deleting.sh", "delete_part", REMOTE_NAMES)
        return leftovers_in(self.read(code, name))
