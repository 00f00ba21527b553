"""`atoll.begin`: creates a run and starts its syncer from Python, for example in a notebook.

The syncer is the server that merges the learners' updates. This module runs the commands
`atoll init` and `atoll syncer` as subprocesses. Unlike `atoll up`, it starts no learners.
"""

from __future__ import annotations

import atexit
import json
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from atoll.core.settings import SettingsError
from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder

EXIT_S = 10.0
"""How long this process waits at exit for the syncer to stop."""


def begin(
    folder: str | Path,
    *,
    at: str = "",
    learners: int = 2,
    steps: int = 0,
    tokens: int = 0,
) -> str:
    """Start a run and its syncer from Python, for example in a notebook.

        place = atoll.begin("reef", at="s3://my-bucket", learners=2, steps=2000)
        with atoll.attach(model, optimizer, invite=place, name="site-a"):
            ...

    Returns the `invite` to pass to the learners. If the run's folder already exists, the run
    resumes. `at` is a bucket or a shared folder to keep the run in; without it, all learners have
    to be on this machine. The syncer stops when this process exits.
    """
    path = Path(folder)
    if not path.exists():
        arguments = ["init", path, "--sites", learners, "--steps", steps, "--tokens", tokens]
        arguments += ["--at", at] if at else ["--address", f"127.0.0.1:{free_port()}"]
        init = subprocess.run(
            _atoll_command(*arguments), capture_output=True, text=True, check=False
        )
        if init.returncode:
            raise SettingsError(init.stderr.strip().removeprefix("atoll: "))
    run_folder = RunFolder(path)
    command = _atoll_command("syncer", path, "--watch-stdin", "--json")
    syncer = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    atexit.register(_stop_syncer, syncer)
    # The syncer's first line of output says that it is ready, or why it couldn't start.
    assert syncer.stdout is not None
    first_event = json.loads(syncer.stdout.readline() or b"{}")
    if first_event.get("event") != "ready":
        why = first_event.get("error", {}).get("message", "see its output above")
        raise SettingsError(f"the syncer for the run in {path} didn't start: {why}")
    if run_folder.is_shared:  # learners find the invite in the bucket or shared folder
        return f"{run_folder.place}/{path.resolve().name}"
    return str(run_folder.invite)


def _stop_syncer(syncer: subprocess.Popen[bytes]) -> None:
    """Stop the syncer by closing its standard input."""
    with syncer, suppress(subprocess.TimeoutExpired):
        assert syncer.stdin is not None
        syncer.stdin.close()
        syncer.wait(EXIT_S)


def _atoll_command(*arguments: object) -> list[str]:
    """The command line that runs `atoll` with this process's Python."""
    return [sys.executable, "-m", "atoll", *map(str, arguments)]
