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

from atoll.core.settings import SettingsError
from atoll.launch.engines.calls import CALL_S, EngineError, call, last_line
from atoll.launch.work import digests_in, pack_private
from atoll.node.part import PART, WORK, Part, PartState, part_in
from atoll.node.state import STATE, node_state_in
from atoll.node.tunnel import SSH
from atoll.runs.sites import SYNCER

READ_CODE = 'IFS= read -rd "" code; eval "$code"'
BEGIN = "--- atoll ---"
"""What comes before this line was printed by the user's login scripts."""
SSH_FAILED = 255
SET_UP = "set-up"
"""An empty file in a part's folder. Whatever is older was copied there or made by the setup."""
COPIED, COPYING = "copied", "copying"
"""The digests of the files in the last copy of the working folder, and in a new one."""
# A repeated copy has to repeat what the user has done at home, and nothing else. Say that a trial
# at home has left best.pt, and the site has since written its own: that one stays.
_UNPACK_WORK = rf"""export LC_ALL=C
    mkdir -p "$part/work" && cd "$part/work" && touch ../{COPIED} || exit
    names() {{ cut -c67-; }}  # what follows the digest
    found=$(names <../{COPIED} | xargs -rd '\n' sha256sum -- 2>/dev/null)
    untouched=$(grep -xFf ../{COPIED} <<<"$found")
    grep -vxFf ../{COPYING} <<<"$untouched" | names | xargs -rd '\n' rm -f --
    grep -vxFf ../{COPIED} <<<"$found" | names >../written
    grep -xFf ../{COPIED} ../{COPYING} | names | grep -xFf ../written >../spared
    tar -xzf ../{WORK} --anchored --no-wildcards -X ../spared || exit
    mv ../{COPYING} ../{COPIED} && rm ../{WORK} ../written ../spared"""
_LOGIN = re.compile(r"(?P<login>([\w.][\w.@-]*@)?\w[\w.-]*)(:(?P<port>[0-9]{1,5}))?")


class Shell:
    """`login` is [USER@]HOST[:PORT], or empty for this machine."""

    def __init__(self, login: str, run: str) -> None:
        self.login, self._run = login, run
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

    @contextmanager
    def stream(self, code: str, name: str, data: bytes = b"") -> Iterator[IO[bytes]]:
        """Like `run`, for output that is large or isn't text. Errors are raised after the block."""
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
        folders = f"run=$HOME/.atoll/{quote(self._run)}; part=$run/{quote(name)}"
        return f"echo; echo {quote(BEGIN)}; {folders}\n{code}\0".encode() + data

    def _check(self, exit_code: int, output: str, errors: str) -> None:
        if exit_code == SSH_FAILED:
            raise EngineError(
                f"can't log in to {self.login} ({last_line(errors)}): make `ssh "
                f"{' '.join(self.to)}` work without a password or a question"
            )
        if exit_code:
            why = last_line(errors or output) or f"a command has failed with code {exit_code}"
            raise EngineError(why, output + errors)

    def prepare(self, part: Part, work: bytes | None) -> None:
        """Copy a part's files, and run its setup."""
        make = 'mkdir -p "$run" "$part"'
        if part.table.folder:  # with a link, so that it is found without knowing the folder
            real = quote(f"{part.table.folder.removeprefix('~/')}/atoll-{part.run}-{part.name}")
            make = f'mkdir -p "$run" {real}; [ -e "$part" ] || ln -sfn "$(realpath {real})" "$part"'
        unpack = f'cd; umask 077; {make}; chmod 700 "$part"; tar -xmf - --no-same-owner -C "$part"'
        files, unpack_work = part.to_files(work), "true"
        if work is not None:
            files[COPYING], unpack_work = digests_in(work), _UNPACK_WORK
        code = f"""(set -e; {unpack}); [ $? = 0 ] || exit
            ({unpack_work}) || exit
            bash "$part/start.sh" check; code=$?
            [ -e "$part/stamp" ] || touch "$part/{SET_UP}"; exit $code"""
        self.run(code, part.name, pack_private(files), is_slow=True)

    def probe(self, name: str) -> None:
        """Check that a site reaches the syncer from this machine."""
        self.run('bash "$part/start.sh" probe', name, is_slow=True)

    def folders(self, is_running: str = "false") -> dict[str, PartState]:
        """The parts that have a folder. `is_running` is code that tests `$part`."""
        code = f"""for part in "$run"/*; do [ -d "$part" ] || continue
            ended=$({is_running} && echo running || cat "$part/ended" 2>/dev/null)
            node=$(cat "$part/{STATE}" 2>/dev/null)
            echo "${{part##*/}}|$(cat "$part/stamp" 2>/dev/null)|$ended|$node"; done"""
        found = {}
        for line in self.run(code).split("\n")[:-1]:
            name, stamp, end, node = line.split("|", 3)
            state = PartState("running", stamp) if end == "running" else PartState.after(end, stamp)
            found[name] = state._replace(node=node_state_in(node))
        return found

    def logs(self, name: str, num_lines: int) -> str:
        """The end of a part's log."""
        return self.run(f'[ ! -e "$part/log" ] || tail -n {num_lines} "$part/log"', name)

    def read_syncer(self) -> Part | None:
        """The syncer, if it was prepared here."""
        text = self.run(f'[ ! -e "$part/{PART}" ] || cat "$part/{PART}"', SYNCER)
        return part_in(text) if text else None

    def remove(self, name: str) -> None:
        """Remove a part's folder, and the folders around it if they are empty."""
        assert name, "without a name, this would remove the whole run"
        code = """[ ! -L "$part" ] || rm -rf "$(readlink "$part")"; rm -rf "$part" || exit
            rmdir "$run" "$HOME/.atoll" 2>/dev/null; true"""
        self.run(code, name, is_slow=True)
