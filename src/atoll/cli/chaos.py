"""`atoll chaos`: break a run on this machine on purpose, and check that it recovers.

A *fault file* names a demo's settings file, and lists the faults to inject, such as killing a site.
`Campaign` runs the demo with those faults. This hidden command is for Atoll's developers.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.demo import finish
from atoll.cli.display import show_run
from atoll.cli.output import JsonLines
from atoll.demo.chaos.fault_file import faults_of, read_fault_file
from atoll.demo.file import read_demo_file
from atoll.launcher.config.run_folder import RUNS


def chaos(
    file: Annotated[Path, typer.Argument(help="A fault file, or a demo file for random faults.")],
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Run folder. Default: .atoll/runs/NAME-chaos.")
    ] = None,
    as_json: JsonLines = False,
) -> None:
    """Break a run on purpose, and check that it recovers.

    This kills real processes, cuts their links and fills their disks, without needing root. The
    exit code is 0 only if the run recovered from every fault, all tokens are accounted for, the
    recordings pass `atoll verify`, and the model didn't get worse.
    """
    from atoll.demo.chaos.campaign import Campaign  # deferred: importing torch takes seconds

    fault_file = read_fault_file(file)
    demo = read_demo_file(file.parent / fault_file.run)
    faults = faults_of(fault_file, demo.names)
    folder = directory or RUNS / f"{demo.syncer.name}-chaos"
    campaign = Campaign(folder, demo, faults, fault_file.minutes)
    show_run(campaign.run(), as_json)
    finish(campaign.report(), as_json)
