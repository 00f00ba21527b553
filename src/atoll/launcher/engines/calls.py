"""Runs the user's own tools, such as ssh and kubectl, and defines the errors of all engines.

These errors quote output from other machines. Terminal control codes are removed from that output,
so that an error is always safe to print.
"""

from __future__ import annotations

import os
import selectors
import shutil
import subprocess
import time
from collections.abc import Sequence
from tempfile import TemporaryFile
from typing import IO

from atoll.core.wording import printable

CALL_S = 120.0
"""The time limit of a call that neither copies nor sets up anything."""
MAX_ANSWER_BYTES = 1 << 28
"""The most that a machine may answer: a long log, or a listing of some millions of files."""


class EngineError(ValueError):
    """An engine can't do what was asked.

    If a command has failed, `output` has what it printed, and `exit_code` its exit code.
    """

    retryable = False  # so the command exits with 2: the user has to fix the cause

    def __init__(self, message: str, output: str = "", exit_code: int | None = None) -> None:
        super().__init__(printable(message))
        self.output = printable(output)
        self.exit_code = exit_code
        self.context = self.output.rstrip().splitlines()
        """The lines of `output` to print above the message."""


class CommandError(EngineError):
    """A command has failed, and the message is the last line that it printed."""

    def __init__(self, output: str, exit_code: int) -> None:
        why = last_line(output) or f"a command has failed with code {exit_code}"
        super().__init__(why, output, exit_code)
        self.context = _split_last_line(self.output)[0]


class NoModelError(EngineError):
    """The run's log is lost, and no place that answers has a copy of the model."""


class PartError(EngineError):
    """An error together with the names of the parts (sites or the syncer) and their place."""

    def __init__(self, names: str, on: str, error: EngineError) -> None:
        self.names = names
        self.who = f"{names} ({on})"
        """The names with their place, such as "site-a, site-b (ssh://me@box)"."""
        self.why = str(error)
        super().__init__(f"{self.who}: {self.why}", error.output, error.exit_code)
        self.context = error.context


class SeveralErrors(EngineError):
    """Several places have a problem. `table` has one line of text for each."""

    def __init__(self, errors: Sequence[PartError]) -> None:
        super().__init__(f"there are {len(errors)} problems, so nothing was started:")
        width = max(len(error.who) for error in errors)
        self.table = [f"{error.who:<{width}}  {' '.join(error.why.split())}" for error in errors]


def call(
    command: Sequence[str], stdin: bytes = b"", limit_s: float | None = CALL_S
) -> subprocess.CompletedProcess[str]:
    """Run a command on this machine, and return its exit code and output.

    Raises EngineError if the program is missing, or exceeds `limit_s`. None means no limit.
    """
    if shutil.which(command[0]) is None:
        raise EngineError(f"this machine has no `{command[0]}`: install it, or add it to PATH")
    with TemporaryFile() as input_file:
        input_file.write(stdin)
        input_file.seek(0)
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=input_file, stdout=pipe, stderr=pipe) as process:
            assert process.stdout is not None
            assert process.stderr is not None
            try:
                out, errors = _read_all([process.stdout, process.stderr], command[0], limit_s)
                process.wait()
            finally:
                process.kill()
    return subprocess.CompletedProcess(command, process.returncode, out, errors)


def _read_all(pipes: Sequence[IO[bytes]], program: str, limit_s: float | None) -> list[str]:
    """Read pipes to their ends. `subprocess.run` would let a machine fill the user's memory."""
    texts, began_s = [bytearray() for _ in pipes], time.monotonic()
    with selectors.DefaultSelector() as selector:
        for pipe, text in zip(pipes, texts, strict=True):
            selector.register(pipe, selectors.EVENT_READ, text)
        while selector.get_map():
            left_s = None if limit_s is None else began_s + limit_s - time.monotonic()
            if left_s is not None and left_s <= 0:
                raise EngineError(f"`{program}` hasn't answered in {limit_s:g} s: try again")
            for key, _ in selector.select(left_s):
                chunk = os.read(key.fd, 1 << 20)
                key.data.extend(chunk)
                if not chunk:
                    selector.unregister(key.fileobj)
            if sum(map(len, texts)) > MAX_ANSWER_BYTES:
                raise EngineError(f"its answer has more than {MAX_ANSWER_BYTES >> 20} MiB")
    return [text.decode(errors="replace") for text in texts]


def last_line(text: str) -> str:
    """The last line of a command's output, without the prefix "atoll: ", to quote in an error.

    If that line is a "fix:" hint, the line before it is included.
    """
    return _split_last_line(text)[1]


def _split_last_line(text: str) -> tuple[list[str], str]:
    """The earlier lines, and the result of `last_line`."""
    lines = text.strip().splitlines() or [""]
    if len(lines) > 1 and lines[-1].startswith("  fix: "):
        lines[-2:] = [f"{lines[-2]};{lines[-1][1:]}"]
    return lines[:-1], lines[-1].strip().removeprefix("atoll: ")
