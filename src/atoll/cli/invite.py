"""`atoll invite`: write an invite for one learner, or for all learners matching a name pattern."""

from __future__ import annotations

import sys
import time
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from atoll.access.invite import INVITE, read_invite, write_invite
from atoll.access.passes import Role
from atoll.cli.output import AsJson, OwnFolder, print_json
from atoll.core.settings import SettingsError
from atoll.run.run_folder import RunFolder

DAY_S = 86_400
LEARNERS = 8
"""The default limit for an invite with a pattern. Without a limit, one site could start so many
learners that it would control what the model learns.
"""


class RoleName(StrEnum):
    """The values of `--role`."""

    LEARNER = "learner"
    TRUSTED = "trusted"
    OBSERVER = "observer"
    OPERATOR = "operator"


def invite(
    run: OwnFolder,
    name: Annotated[str, typer.Argument(help="The learner's name, or a pattern such as 'gpu-*'.")],
    role: Annotated[
        RoleName,
        typer.Option(
            help="learner: trains as a guest. trusted: trains without a guest's limits. "
            "observer: can only watch. operator: can also end the run."
        ),
    ] = RoleName.LEARNER,
    days: Annotated[float, typer.Option(help="Days until it expires; 0: never.")] = 0,
    step_tokens: Annotated[
        int,
        typer.Option(metavar="N", help="Maximum tokens per step; 0: same as other learners."),
    ] = 0,
    learners: Annotated[
        int,
        typer.Option(metavar="N", help="Maximum concurrent learners for a pattern; 0: no limit."),
    ] = LEARNERS,
    out: Annotated[
        Path | None, typer.Option(help="File to write. Default: NAME.invite in the run's folder.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Write an invite for a single learner.

    Use this for sites that you don't fully trust, because `run.invite` lets anyone join under any
    name. A learner with its own invite is a guest: Atoll doesn't trust the speed it reports. Its
    weight is capped at that of your best trusted learner, or at the weight that most learners
    reach, whichever is higher. `atoll revoke` cancels an invite.
    """
    folder = RunFolder(run)
    expires = int(time.time() + days * DAY_S) if days else 0
    limit = learners if "*" in name else 0
    new_invite = read_invite(folder.invite).with_pass(
        folder.own_secret(), name, Role[role.name], expires, step_tokens, limit
    )
    file = out or folder.invite_made_for(name)
    if out is None and file.exists():
        raise SettingsError(
            f"{file} already exists: use it, write another one with --out FILE, or cancel it "
            f"first with `atoll revoke {run} '{name}'`"
        )
    write_invite(file, new_invite)
    if as_json:
        document = {"invite": str(file), "name": name, "role": role.value, "ends": expires}
        print_json({**document, "learners": limit})
        return
    print(file)
    note = f". Up to {limit} learners can use it at once (--learners)" if limit else ""
    print(f"give it to {name} instead of {INVITE}, and keep it private{note}", file=sys.stderr)
