"""A machine that runs our shell code, and the folders of a run's parts on it: `~/.atoll/RUN/PART`.

SSH and Slurm share this. Code and data travel on standard input, so that no secret shows in `ps`,
and so that it doesn't matter which shell the user logs in with.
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
from atoll.launcher.node.tunnel import SSH
from atoll.launcher.scripts import function_call, one_line
from atoll.launcher.working_folder import pack_private

BEGIN = "--- atoll ---"
"""What comes before this line was printed by the user's login scripts."""
SSH_FAILED = 255
LONGEST_BYTES = 1 << 28
"""The limit for a listing: some millions of files."""
_LOGIN = re.compile(r"(?P<login>([\w.][\w.@-]*@)?\w[\w.-]*)(:(?P<port>[0-9]{1,5}))?")


class Shell:
    """`login` is [USER@]HOST[:PORT], or empty for this machine."""

    def __init__(self, login: str, run: str, folder: RunFolder) -> None:
        self.login, self._run, self._folder = login, run, folder
        self._notes = folder.chosen_folders / f"at-{login}"
        self.to: list[str] = []
        """The arguments that tell ssh where to go."""
        if login:
            found = _LOGIN.fullmatch(login)
            if found is None:
                raise SettingsError(f"{login!r}: write HOST, USER@HOST or USER@HOST:PORT")
            port = ["-p", found["port"]] if found["port"] else []
            self.to = [*port, found["login"]]

    def run(self, code: str, name: str = "", data: bytes = b"", is_slow: bool = False) -> str:
        """Run Bash code, and return its output. `$run` and `$part` are the folders."""
        done = call(self._command, self._input(code, name, data), None if is_slow else CALL_S)
        _, has_begun, output = done.stdout.partition(f"{BEGIN}\n")
        self._check(done.returncode if has_begun else SSH_FAILED, output, done.stderr)
        return output

    def read(self, code: str, name: str) -> bytes:
        """Like `run`, for output that isn't text."""
        with self.stream(code, name) as output:
            said = output.read(LONGEST_BYTES)
            if output.read(1):
                raise EngineError("its list of files is too long: move some of them away")
        return said

    @contextmanager
    def stream(self, code: str, name: str, data: bytes = b"") -> Iterator[IO[bytes]]:
        """Like `run`, for output that is large. Errors are raised after the block."""
        # Pipes would block the code while we only read its output.
        with TemporaryFile() as given, TemporaryFile() as errors:
            given.write(self._input(code, name, data))
            given.seek(0)
            with subprocess.Popen(
                self._command, stdin=given, stdout=subprocess.PIPE, stderr=errors
            ) as process:
                assert process.stdout is not None
                has_begun = f"{BEGIN}\n".encode() in process.stdout  # this reads up to that line
                yield process.stdout
            errors.seek(0)
            said = errors.read().decode(errors="replace")
        self._check(process.returncode if has_begun else SSH_FAILED, "", said)

    @property
    def _command(self) -> list[str]:
        # A login shell sets up the PATH as the user knows it.
        read_code = one_line("read_code.sh")
        remote = [*SSH, *self.to, f"bash -lc {quote(read_code)}"]
        return remote if self.to else ["bash", "-c", read_code]

    def _input(self, code: str, name: str, data: bytes) -> bytes:
        select_part = function_call("folders.sh", "select_part", self._run, name)
        lines = ["echo", f"echo {quote(BEGIN)}", select_part, *self._relink(), code]
        return "\n".join(lines).encode() + b"\0" + data

    def _relink(self) -> Iterator[str]:
        """Code that restores the links to the parts that have a `folder` of their own. A rented
        machine may come back with an empty home, while that volume is intact.
        """
        for note in self._notes.glob("*.folder"):
            homes = self._homes(note.read_text(encoding="utf-8"), note.stem)
            yield function_call("folders.sh", "restore_link", note.stem, self._stamps(), *homes)

    def _stamps(self, *more_ids: str) -> str:
        """A pattern for the stamps of this run's parts."""
        return f"^({'|'.join([*self._folder.run_ids, *more_ids])})-"

    def _homes(self, chosen: str, name: str) -> list[str]:
        """A part's folder within the chosen one, and the one to use if another run has that."""
        home = f"{chosen.removeprefix('~/')}/atoll-{self._run}-{name}"
        return [home, f"{home}-{self._folder.run_id}"]

    def _check(self, exit_code: int, output: str, errors: str) -> None:
        if exit_code == SSH_FAILED:
            why, command = last_line(errors), f"`ssh {' '.join(self.to)}`"
            fix = f"make {command} work without a password or a question"
            if "connect to host" in why:
                fix = f"check that it is on, and that {command} reaches it"
            raise EngineError(f"can't log in to {self.login} ({why}): {fix}")
        if exit_code:
            why = last_line(errors or output) or f"a command has failed with code {exit_code}"
            raise EngineError(why, output + errors, exit_code)

    def prepare(self, part: Part, work: bytes | None) -> None:
        """Copy a part's files, and run its setup."""
        homes = []
        if part.table.folder:  # with a link, so that it is found without knowing the folder
            self._notes.mkdir(parents=True, exist_ok=True)
            write_whole(self._notes / f"{part.name}.folder", part.table.folder)
            homes = self._homes(part.table.folder, part.name)
        files, digest = part.to_files(work), ""
        if part.brought:
            files[f"{PACKAGES}/atoll.tgz"], digest = own_package()
        stamps = self._stamps(part.run_id)
        code = function_call("folders.sh", "prepare_part", part.run_id, stamps, digest, *homes)
        self.run(code, part.name, pack_private(files), is_slow=True)

    def remove(self, name: str) -> list[Leftover]:
        """Delete what Atoll has made for a part, and return where other files are left."""
        assert name, "without a name, this would move the whole run"
        code = function_call("deleting.sh", "delete_part", REMOTE_NAMES)
        return leftovers_in(self.read(code, name))
