"""Runs Bash code on one machine, through `ssh` or locally, for the SSH and Slurm engines.

Each *part* of a run (the syncer or a site) has the folder `~/.atoll/RUN/PART` on that machine.
Before the caller's code runs, `$run` and `$part` are set to the run's and the part's folder.

Code and data travel on standard input, separated by a zero byte (`read_code.sh`). That way no
secret shows in `ps`, and it doesn't matter which login shell the user has.

There are three ways to get the code's output:

    `run`      as text, with a time limit and a size limit
    `read`     as bytes, with a size limit
    `stream`   as a stream of bytes, without limits
"""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from shlex import quote
from tempfile import TemporaryFile
from typing import IO

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.ssh_command import login_arguments
from atoll.launcher.engines.calls import (
    CALL_S,
    MAX_ANSWER_BYTES,
    CommandError,
    EngineError,
    call,
    last_line,
)
from atoll.launcher.engines.chosen_folders import ChosenFolders
from atoll.launcher.node.tunnel import BEAT_S, SSH
from atoll.launcher.scripts import function_call, one_line
from atoll.threads import exit_on_crash, new_thread

BEGIN = "--- atoll ---"
"""Printed before our code runs. Earlier output is from the user's login scripts, and is dropped."""
SSH_FAILED = 255
"""The exit code of `ssh` if it can't log in."""
MAX_LINE_BYTES = 1 << 16


class Shell:
    """One machine. `login` is [USER@]HOST[:PORT], or empty for this machine."""

    def __init__(self, login: str, run: str, folder: RunFolder) -> None:
        self.login = login
        self._run_name = run
        self.chosen_folders = ChosenFolders(login, run, folder)
        """The parts whose `~/.atoll/RUN/PART` is a link to a folder of the user's choice."""
        self.ssh_args: list[str] = []
        """The destination, as arguments for `ssh`; empty for this machine."""
        if login:
            self.ssh_args = [*folder.allowlist.ssh_options.get(login, ()), *login_arguments(login)]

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
            text = output.read(MAX_ANSWER_BYTES)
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
                has_begun = _skip_to_begin(process.stdout)
                yield process.stdout
            errors.seek(0)
            error_text = errors.read(MAX_LINE_BYTES).decode(errors="replace")
        exit_code = process.returncode if has_begun else SSH_FAILED
        self._raise_if_failed(exit_code, output="", errors=error_text)

    @contextmanager
    def held_open(self, code: str) -> Iterator[str]:
        """Start Bash code, and yield the first line that it prints; empty if it fails. Until the
        block ends, the code gets a line of input every `BEAT_S`.
        """
        pipe = subprocess.PIPE
        with subprocess.Popen(
            self._command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            with suppress(BrokenPipeError):
                process.stdin.write(self._input(code, name="", data=b""))
            has_begun = _skip_to_begin(process.stdout)
            first_line = process.stdout.readline(MAX_LINE_BYTES) if has_begun else b""
            is_over, stdin = threading.Event(), process.stdin

            def beat() -> None:
                with suppress(OSError, ValueError):  # the connection has failed, or is closed
                    while not is_over.wait(BEAT_S):
                        stdin.write(b"\n")

            new_thread("lock", beat, on_crash=exit_on_crash).start()
            try:
                yield first_line.decode(errors="replace").strip()
            finally:
                is_over.set()

    @property
    def _command(self) -> list[str]:
        """The command that starts Bash on the machine, and has it run the code on its input."""
        read_code = one_line("read_code.sh")
        if not self.ssh_args:
            return ["bash", "-c", read_code]
        # A login shell (-l) sets up the PATH as the user knows it.
        return [*SSH, *self.ssh_args, f"bash -lc {quote(read_code)}"]

    def _input(self, code: str, name: str, data: bytes) -> bytes:
        """Everything to send on standard input: our preamble, the code, a zero byte, the data."""
        chosen = self.chosen_folders.recorded().values()
        base = next(iter(chosen), "")  # in case the home is read-only
        select_part = function_call("folders.sh", "select_part", self._run_name, name, base)
        lines = [
            "echo",  # so that `BEGIN` starts a line, whatever the login scripts have printed
            f"echo {quote(BEGIN)}",
            select_part,  # sets `$run` and `$part`
            *self.chosen_folders.code_to_restore_links(),
            code,
        ]
        return "\n".join(lines).encode() + b"\0" + data

    def _raise_if_failed(self, exit_code: int, output: str, errors: str) -> None:
        if exit_code == SSH_FAILED:
            why, command = last_line(errors), f"`ssh {' '.join(self.ssh_args)}`"
            fix = f"make {command} work without a password or a question"
            if "Permission denied" in why and "-i" not in self.ssh_args:
                pasted = " ".join(["ssh", *self.ssh_args, "-i KEY"])
                fix += f". To name your key, write the place as '{pasted}'"
            if "connect to host" in why:
                fix = f"check that it is on, and that {command} reaches it"
            raise EngineError(f"can't log in to {self.login} ({why}): {fix}")
        if exit_code:
            raise CommandError(output + errors, exit_code)


def _skip_to_begin(output: IO[bytes]) -> bool:
    """Read up to and including the line `BEGIN`. Returns whether there was one."""
    return f"{BEGIN}\n".encode() in iter(lambda: output.readline(MAX_LINE_BYTES), b"")
