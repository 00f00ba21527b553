"""The launcher's shell scripts, and the functions that prepare them for another machine.

A remote machine may have no Atoll and no working Python yet, so the launcher sets it up with Bash.
The scripts aren't installed there: their text is sent with each call. A *part* is the syncer or
one site of a run (`node/part.py`).

    libraries, for `function_call`      whole programs, for `program` or `one_line`
    folders.sh      a part's folder     start.sh             sets up a node, and starts its part
    part_files.sh   a part's results    slurm_job.sh         the script of a Slurm job
    deleting.sh     all that deletes    k8s_pod.sh           the command of a Kubernetes pod
    ssh.sh          the SSH engine      sky_task.sh          the command of a SkyPilot task
    reboot.sh       cron and systemd    list_gpus.sh         lists a machine's GPUs
    slurm.sh        the Slurm engine    atoll.sh             the `atoll` command of a copied Atoll
                                        read_code.sh         runs the code that `ssh` sends
                                        wait_for_beats.sh    keeps a reverse tunnel open
                                        ignore_signals.sh    shields a tunnel from SIGTERM

The files are not templates, so ShellCheck reads exactly the code that runs. Values arrive as
arguments or as variables, and this module quotes them. A line such as `# Needs: deleting.sh` names
the libraries that are sent along with a file.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from functools import cache
from pathlib import Path


def function_call(library: str, function: str, *arguments: str | int) -> str:
    """Bash code that defines a library's functions, and then calls one of them."""
    call = shlex.join([function, *map(str, arguments)])
    return f"{_needed_by(library)}{_text_of(library)}{call}\n"


def program(name: str, header: Sequence[str] = (), /, **variables: str | int | list[str]) -> str:
    """The text of a whole script, with `variables` set at its top. A list becomes an array.

    The lines in `header` directly follow the `#!` line, where `sbatch` looks for its options.
    """
    first_line, _, body = _text_of(name).partition("\n")
    assignments = [f"{variable}={_quoted(value)}" for variable, value in variables.items()]
    return "\n".join([first_line, *header, *assignments, _needed_by(name) + body])


def one_line(name: str) -> str:
    """A short script as one line without comments, for use as an argument of a command.

    `ssh` hands its command to the user's login shell, and csh rejects a quoted line break.
    """
    lines = [line.strip() for line in _text_of(name).splitlines()]
    code = [line for line in lines if line and not line.startswith("#")]
    # A semicolon replaces each line break, but Bash allows none after `do` or `then`.
    ended = [line if line.split()[-1] in ("do", "then") else f"{line};" for line in code]
    return " ".join(ended).removesuffix(";")


def _quoted(value: str | int | list[str]) -> str:
    return f"({shlex.join(value)})" if isinstance(value, list) else shlex.quote(str(value))


def _needed_by(name: str) -> str:
    """The text of the libraries that a script names after `# Needs:`, and of those they need."""
    libraries = " ".join(re.findall(r"(?m)^# Needs: (.*)$", _text_of(name))).split()
    return "".join(f"{_needed_by(library)}{_text_of(library)}\n" for library in libraries)


@cache
def _text_of(name: str) -> str:
    return Path(__file__).with_name(name).read_text(encoding="utf-8")
