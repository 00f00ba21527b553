"""`atoll part`: the hidden command that `atoll up` starts on every node.

A *part* is a run's syncer or one of its sites. The launcher describes the part in `part.json`, and
this command starts and supervises it. Processes left over from an earlier start of the same part
are ended first, so that the part never runs twice on a node.
"""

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
    description = read_private(file, part_in)
    if not probe:
        take_over(file.parent, 2 * LEAVE_S)
    if description.is_syncer:
        exit_reason = supervise_syncer(description, file.parent)
    else:
        exit_reason = supervise_site(description, file.parent, probe)
    print(f"atoll: {exit_reason.why}", file=sys.stderr)
    raise typer.Exit(exit_reason.code)
