"""`atoll part`: what `atoll up` starts on every node. It isn't listed in `atoll --help`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import log_to_stderr
from atoll.common.protocol.private import read_private
from atoll.core.settings import LEAVE_S
from atoll.launcher.node.keeper import supervise_site
from atoll.launcher.node.orphans import take_over
from atoll.launcher.node.part import part_in
from atoll.launcher.node.syncer_program import supervise_syncer


def part(
    file: Annotated[Path, typer.Argument(help="The part.json that `atoll up` has written.")],
    probe: Annotated[bool, typer.Option("--probe", help="Only try to reach the syncer.")] = False,
) -> None:
    """Run the syncer or a site of a run on this node."""
    log_to_stderr("info")
    own = read_private(file, part_in)
    if not probe:
        take_over(file.parent, 2 * LEAVE_S)
    if own.is_syncer:
        reason = supervise_syncer(own, file.parent)
    else:
        reason = supervise_site(own, file.parent, probe)
    print(f"atoll: {reason.why}", file=sys.stderr)
    raise typer.Exit(reason.code)
