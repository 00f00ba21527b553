"""`atoll invite`: write an invite for one site, or for all sites that match a name pattern.

An *invite* is a file with the syncer's address and a *pass*: a credential that is signed with the
run's secret. The pass states the site's name, role and limits, so the syncer needn't be running
when an invite is written.
"""

from __future__ import annotations

import sys
import time
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, OwnedRun, print_json
from atoll.common.protocol.invite import INVITE, read_invite, write_invite
from atoll.common.protocol.passes import ANYBODY, Role
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder

DAY_S = 86_400
DEFAULT_MAX_SITES = 8
"""The default limit for an invite with a pattern. Without a limit, the invite's holder could
join under so many names that it would crowd out the other sites.
"""


class RoleName(StrEnum):
    """The values of `--role`."""

    GUEST = "guest"
    TRUSTED = "trusted"
    OBSERVER = "observer"
    OPERATOR = "operator"


def invite(
    run: OwnedRun,
    name: Annotated[str, typer.Argument(help="The site's name, or a pattern such as 'gpu-*'.")],
    role: Annotated[
        RoleName,
        typer.Option(
            help="guest: its work is checked, and gets a small share. trusted: counts in full. "
            "observer: can only watch. operator: can also end the run."
        ),
    ] = RoleName.GUEST,
    days: Annotated[float, typer.Option(help="Days until it expires; 0: never.")] = 0,
    step_tokens: Annotated[
        int,
        typer.Option(metavar="N", help="Maximum tokens per step; 0: same as other sites."),
    ] = 0,
    max_sites: Annotated[
        int,
        typer.Option(
            "--sites",
            "--learners",
            metavar="N",
            help="Maximum concurrent sites for a pattern; 0: no limit.",
        ),
    ] = DEFAULT_MAX_SITES,
    out: Annotated[
        Path | None, typer.Option(help="File to write. Default: NAME.invite in the run's folder.")
    ] = None,
    as_json: AsJson = False,
) -> None:
    """Write an invite for a single site.

    Unlike `run.invite`, it only admits this name, and `atoll remove --revoke` revokes it. Choose
    its role:

    `--role trusted` is for your own sites, and for partners with data of their own. Their work
    counts in full, so they could also ruin the model. A run needs at least one trusted site.

    `--role guest` is for somebody who lends compute and trains on the same data as you. A guest's
    work is only merged as far as it agrees with that of the trusted sites, and all guests
    together get at most a fifth of each merge (`guest_share` in the run file).
    """
    if name == ANYBODY and role is RoleName.GUEST:
        raise SettingsError(
            f"an invite for any name is always trusted, like {INVITE}: add --role trusted, or give "
            "guests a pattern such as 'guest-*'"
        )
    folder = RunFolder(run)
    expires = int(time.time() + days * DAY_S) if days else 0
    limit = max_sites if "*" in name else 0
    # A guest's pass has the role LEARNER: it may train, but isn't trusted.
    granted = Role.LEARNER if role is RoleName.GUEST else Role[role.name]
    new_invite = read_invite(folder.invite).with_pass(
        folder.own_secret(), name, granted, expires, step_tokens, limit
    )
    file = out or folder.invite_made_for(name)
    if out is None and file.exists():
        raise SettingsError(
            f"{file} already exists: use it, write another one with --out FILE, or revoke it "
            f"first with `atoll remove {run} '{name}' --revoke`"
        )
    write_invite(file, new_invite)
    if as_json:
        document = {"invite": str(file), "name": name, "role": role.value, "ends": expires}
        print_json({**document, "learners": limit})
        return
    print(file)
    note = f". Up to {limit} sites can use it at once (--sites)" if limit else ""
    print(f"give it to {name} instead of {INVITE}, and keep it private{note}", file=sys.stderr)
    if role is RoleName.GUEST:
        print(
            f"{name} will be a guest: its work is only merged as far as it agrees with that of "
            "trusted sites, so the model won't learn data that only this site has. For a "
            "partner or a site of your own, use --role trusted",
            file=sys.stderr,
        )
