"""`atoll run`: make a training command one site of a run.

A *site* is a machine or cluster that trains its own copy of the model. The user's command runs
unchanged in a subprocess, where Atoll hooks into its trainer. A `Supervisor` restarts the command
after a crash, and decides the exit code.

The command may have *placeholders*, which are replaced before it starts. With four sites,
`--accumulation {batch:8}` becomes `--accumulation 2` (`core/placeholders.py`).
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, WaitsForOptimizer, log_to_stderr, print_json
from atoll.common.links.endpoint import endpoint_of, find_invite
from atoll.common.protocol import site as site_env
from atoll.common.protocol.invite import Invite
from atoll.common.store.places import address_of, is_bucket
from atoll.core.ids import LONGEST_NAME, is_name
from atoll.core.placeholders import fill_placeholders, placeholders_in
from atoll.core.settings import LEAVE_S, SettingsError
from atoll.launcher.node.program import CommandLine
from atoll.launcher.node.restarts import Restarts
from atoll.launcher.node.site_program import SiteProgram
from atoll.launcher.node.state import StateFile
from atoll.launcher.node.supervisor import Supervisor

WAIT_S = 300.0
"""How long to wait for a run to start in a bucket, and for the syncer to answer."""


def run(
    command: Annotated[
        list[str], typer.Argument(metavar="-- COMMAND", help="The command that trains.")
    ],
    invite: Annotated[
        str, typer.Option(envvar=site_env.INVITE, help="The run's invite or bucket.")
    ],
    name: Annotated[
        str, typer.Option(envvar=site_env.NAME, help="This site's name. Keep it across restarts.")
    ],
    checkpoint: Annotated[
        Path,
        typer.Option(
            envvar=site_env.CHECKPOINT,
            file_okay=False,
            help="Folder for this site's copy of the model.",
        ),
    ] = Path(".atoll"),
    leave_s: Annotated[
        float,
        typer.Option(
            metavar="S",
            min=0,
            help="Seconds to upload unsent work when stopping, on top of the transfer time.",
        ),
    ] = LEAVE_S,
    start_s: Annotated[
        float,
        typer.Option(
            metavar="S", min=0, help="Stop a command that hasn't joined after S seconds; 0: never."
        ),
    ] = 3600.0,
    wait_for_optimizer: WaitsForOptimizer = False,
    as_json: AsJson = False,
) -> None:
    """Run an unmodified training command as one site of a run.

    For example: `atoll run --invite run.invite --name site-a -- trl sft --config sft.yaml`

    This works with every trainer built on Hugging Face's Trainer, with Lightning and torchtitan,
    and as a best effort with any other PyTorch loop. A command that crashes is started again.
    The numbers in `{batch:N}` and `{length:N}` are divided among the sites.

    Exit codes: 0 the run is over; 1 the command keeps failing, but may work later; 2 a mistake that
    a restart won't fix, or the run is suspended; 75 the site was told to stop.
    """
    if not is_name(name):
        raise SettingsError(f"--name {name!r}: use 1 to {LONGEST_NAME} letters, digits, - and _")
    if shutil.which(command[0]) is None:
        raise SettingsError(
            f"{command[0]!r} isn't a command that can be run here: check its name, and activate "
            "the environment that has it"
        )
    has_placeholders = bool(placeholders_in(shlex.join(command)))
    log_to_stderr("info")
    if wait_for_optimizer:
        os.environ[site_env.WAIT_FOR_OPTIMIZER] = "1"
    # Use absolute paths, because the training command may change its working directory.
    invite_location = address_of(invite) if is_bucket(invite) else str(Path(invite).absolute())
    checkpoint = checkpoint.absolute()
    found_invite = find_invite(invite_location, WAIT_S)
    if has_placeholders:
        command = _fill_placeholders(command, found_invite)
    # With --json, the command prints to stderr, which leaves stdout for the result.
    line = CommandLine(command, leave_s=leave_s, start_s=start_s, keeps_stdout=as_json)
    program = SiteProgram(line, found_invite, invite_location, name, checkpoint)
    # A scheduler may move the site to another node, so exit with 1 if the command keeps failing.
    restarts = Restarts(may_move=True)
    reason = Supervisor(program, restarts, StateFile()).run()
    print(f"atoll: {name}: {reason.why}", file=sys.stderr)
    if as_json:
        print_json({"command": "run", "name": name, "code": reason.code, "why": reason.why})
    raise typer.Exit(reason.code)


def _fill_placeholders(command: list[str], invite: Invite) -> list[str]:
    """Replace the command's placeholders. This asks the syncer how many sites the run has.

    It also sets an environment variable, which tells Atoll inside the command how the batch or the
    length was divided.
    """
    from atoll.learner.first_contact import FirstContact

    with closing(FirstContact(endpoint_of(invite), time.monotonic() + WAIT_S)) as syncer:
        num_sites = syncer.terms().protocol.M
        text, how_divided = fill_placeholders(shlex.join(command), num_sites)
    os.environ[site_env.MARKS] = how_divided.to_text()
    print(f"atoll: this site runs {shlex.join(shlex.split(text))}", file=sys.stderr)
    return shlex.split(text)
