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
from atoll.deleting import DELETE_PART, PACKAGES
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines.answers import Leftover, folders_in, leftovers_in
from atoll.launcher.engines.calls import CALL_S, EngineError, call, last_line
from atoll.launcher.node.part import PART, Part, PartState
from atoll.launcher.node.state import STATE
from atoll.launcher.node.tunnel import SSH
from atoll.launcher.package import own_package
from atoll.launcher.work import pack_private

READ_CODE = 'IFS= read -rd "" code; eval "$code"'
BEGIN = "--- atoll ---"
"""What comes before this line was printed by the user's login scripts."""
SSH_FAILED = 255
LONGEST_BYTES = 1 << 28
"""The limit for a listing: some millions of files."""
_LOGIN = re.compile(r"(?P<login>([\w.][\w.@-]*@)?\w[\w.-]*)(:(?P<port>[0-9]{1,5}))?")


def folders_of(run: str, name: str) -> str:
    """Code that sets `$run` and `$part`."""
    return f"run=$HOME/.atoll/{quote(run)}; part=$run/{quote(name)}"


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
        remote = [*SSH, *self.to, f"bash -lc {quote(READ_CODE)}"]
        return remote if self.to else ["bash", "-c", READ_CODE]

    def _input(self, code: str, name: str, data: bytes) -> bytes:
        lines = [f"echo; echo {quote(BEGIN)}", folders_of(self._run, name), *self._relink(), code]
        return "\n".join(lines).encode() + b"\0" + data

    def _relink(self) -> Iterator[str]:
        """Code that restores the links to the parts that have a `folder` of their own. A rented
        machine may come back with an empty home, while that volume is intact.
        """
        for note in self._notes.glob("*.folder"):
            link = f'"$run"/{quote(note.stem)}'
            first, second = self._homes(note.read_text(encoding="utf-8"), note.stem)
            yield f"""[ -e {link} ] || (cd; for home in {first} {second}; do
                grep -qsE {self._stamps()} "$home/stamp" || continue
                mkdir -pm 700 "$run" && ln -sfn "$(realpath "$home")" {link}; done)"""

    def _stamps(self, *more_ids: str) -> str:
        """A pattern for the stamps of this run's parts."""
        return quote(f"^({'|'.join([*self._folder.run_ids, *more_ids])})-")

    def _homes(self, chosen: str, name: str) -> tuple[str, str]:
        """A part's folder within the chosen one, and the one to use if another run has that."""
        home = f"{chosen.removeprefix('~/')}/atoll-{self._run}-{name}"
        return quote(home), quote(f"{home}-{self._folder.run_id}")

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
        make = 'mkdir -p "$run" "$part"'
        if part.table.folder:  # with a link, so that it is found without knowing the folder
            self._notes.mkdir(parents=True, exist_ok=True)
            write_whole(self._notes / f"{part.name}.folder", part.table.folder)
            first, second = self._homes(part.table.folder, part.name)
            make = f"""if [ ! -e "$part" ]; then
                home={first}; mkdir -p "$run" "$(dirname "$home")"
                mkdir "$home" 2>/dev/null || {{ home={second}; mkdir -p "$home"; }}
                ln -sfn "$(realpath "$home")" "$part"; fi"""
        files, unpack = part.to_files(work), ""
        if part.brought:  # into a folder of its own, because an older one may still be in use
            package = own_package()
            files[f"{PACKAGES}/atoll.tgz"] = package.packed
            unpack = f"""cd "$part/{PACKAGES}"; if [ ! -d {package.digest} ]; then
                mkdir -p draft; tar -xzmf atoll.tgz --no-same-owner -C draft
                find draft -type f -printf '{package.digest}/%P\\0' >{package.digest}.files
                chmod u+x draft/bin/atoll; mv -T draft {package.digest}; fi"""
        code = f"""(set -e; cd; umask 077; {make}
            [ -s "$part/stamp" ] || echo {part.run_id}- >"$part/stamp"
            grep -qE {self._stamps(part.run_id)} "$part/stamp" ||
                {{ echo "$part belongs to another run: use another name" >&2; false; }}
            chmod 700 "$part"; tar -xmf - --no-same-owner -C "$part"; {unpack})
            [ $? = 0 ] || exit
            bash "$part/start.sh" check"""
        self.run(code, part.name, pack_private(files), is_slow=True)

    def folders(self, is_running: str = "false") -> dict[str, PartState]:
        """The parts that have a folder. `is_running` is code that tests `$part`."""
        code = f"""field() {{ head -c 100000 "$part/$1" 2>/dev/null | tr -d '\\0'; }}
            for part in "$run"/*; do [ -e "$part/stamp" ] || [ -e "$part/{PART}" ] || continue
            ended=$({is_running} && echo running || field ended)
            printf '%s\\0' "${{part##*/}}" "$(field stamp)" "$ended" "$(field {STATE})"; done"""
        return folders_in(self.run(code))

    def remove(self, name: str) -> list[Leftover]:
        """Delete what Atoll has made for a part, and return where other files are left."""
        assert name, "without a name, this would move the whole run"
        return leftovers_in(self.read(DELETE_PART, name))
