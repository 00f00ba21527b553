"""A machine that runs our shell code, and the folders of a run's parts on it: `~/.atoll/RUN/PART`.

SSH and Slurm share this. Code and data travel on standard input, so that no secret shows in `ps`,
and so that it doesn't matter which shell the user logs in with.
"""

from __future__ import annotations

import re
from shlex import quote

from atoll.core.settings import SettingsError
from atoll.launch.engines import CALL_S, EngineError, call, last_line
from atoll.launch.part import PART, Part, PartState, part_in
from atoll.launch.tunnel import SSH
from atoll.launch.work import pack_private
from atoll.run.sites import SYNCER

READ_CODE = 'IFS= read -rd "" code; eval "$code"'
BEGIN = "--- atoll ---"
"""What comes before this line was printed by the user's login scripts."""
SSH_FAILED = 255
_LOGIN = re.compile(r"(?P<login>([\w.][\w.@-]*@)?\w[\w.-]*)(:(?P<port>[0-9]{1,5}))?")


class Shell:
    """`login` is [USER@]HOST[:PORT], or empty for this machine."""

    def __init__(self, login: str, run: str) -> None:
        self.login, self._run = login, run
        self.to: list[str] = []
        """The arguments that tell ssh where to go."""
        if login:
            if (found := _LOGIN.fullmatch(login)) is None:
                raise SettingsError(f"{login!r}: write HOST, USER@HOST or USER@HOST:PORT")
            self.to = [*(["-p", found["port"]] if found["port"] else []), found["login"]]

    def run(self, code: str, name: str = "", data: bytes = b"", is_slow: bool = False) -> str:
        """Run Bash code, and return its output. `$run` and `$part` are the folders."""
        folders = f"run=$HOME/.atoll/{quote(self._run)}; part=$run/{quote(name)}"
        text = f"echo; echo {quote(BEGIN)}; {folders}\n{code}\0"
        # A login shell sets up the PATH as the user knows it.
        remote = [*SSH, *self.to, f"bash -lc {quote(READ_CODE)}"]
        command = remote if self.to else ["bash", "-c", READ_CODE]
        done = call(command, text.encode() + data, None if is_slow else CALL_S)
        _, has_begun, output = done.stdout.partition(f"{BEGIN}\n")
        if not has_begun or done.returncode == SSH_FAILED:
            raise EngineError(
                f"can't log in to {self.login} ({last_line(done.stderr)}): make `ssh "
                f"{' '.join(self.to)}` work without a password or a question"
            )
        if done.returncode:
            raise EngineError(last_line(done.stderr or output), output + done.stderr)
        return output

    def prepare(self, part: Part, work: bytes | None) -> None:
        """Copy a part's files, and run its setup."""
        make = 'mkdir -p "$run" "$part"'
        if part.table.folder:  # with a link, so that it is found without knowing the folder
            real = quote(f"{part.table.folder.removeprefix('~/')}/atoll-{part.run}-{part.name}")
            make = f'mkdir -p "$run" {real}; [ -e "$part" ] || ln -sfn "$(realpath {real})" "$part"'
        unpack = f'cd; umask 077; {make}; chmod 700 "$part"; tar -xmf - --no-same-owner -C "$part"'
        code = f'(set -e; {unpack}); [ $? = 0 ] && bash "$part/start.sh" check'
        self.run(code, part.name, pack_private(part.to_files(work)), is_slow=True)

    def probe(self, name: str) -> None:
        """Check that a site reaches the syncer from this machine."""
        self.run('bash "$part/start.sh" probe', name, is_slow=True)

    def folders(self, is_running: str = "false") -> dict[str, PartState]:
        """The parts that have a folder. `is_running` is code that tests `$part`."""
        code = f"""for part in "$run"/*; do [ -d "$part" ] || continue
            ended=$({is_running} && echo running || cat "$part/ended" 2>/dev/null)
            echo "${{part##*/}}|$(cat "$part/stamp" 2>/dev/null)|$ended"; done"""
        rows = (line.split("|") for line in self.run(code).splitlines())
        return {
            name: PartState("running", stamp) if end == "running" else PartState.after(end, stamp)
            for name, stamp, end in rows
        }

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
