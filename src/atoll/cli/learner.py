"""`atoll learner`: train a built-in model as one learner of a run."""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import log_to_stderr
from atoll.common.protocol import site
from atoll.core.settings import LEAVE_S
from atoll.demo.trainer.settings import TrainSettings, table_in
from atoll.syncer.settings import from_table


def learner(
    invite: Annotated[
        Path, typer.Option(envvar=site.INVITE, help="The run's invite or bucket.", readable=False)
    ],
    name: Annotated[
        str,
        typer.Option(
            envvar=site.NAME, help="A name that stays the same across restarts. Default: hostname."
        ),
    ] = "",
    settings: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="KEY=VALUE...",
            help="Such as model.dim=96: see docs/contributing/demo.md.",
        ),
    ] = None,
    min_step_s: Annotated[
        float, typer.Option(metavar="S", min=0.0, help="Minimum time per step.")
    ] = 0.0,
    metrics: Annotated[
        Path | None,
        typer.Option(help="Append a line of JSON per step to this file."),
    ] = None,
    tapes: Annotated[
        Path | None, typer.Option(help="Record this site's decisions in this folder.")
    ] = None,
    leave_s: Annotated[
        float,
        typer.Option(metavar="S", help="Seconds to send the last work, on top of a link's needs."),
    ] = LEAVE_S,
) -> None:
    """Train a built-in model as one learner of a run.

    It is a small language model, to try a run before you bring your own. The learner exits when the
    run is over. On SIGTERM or Ctrl-C it sends its remaining work and exits with code 0; a second
    signal ends it immediately.
    """
    train = from_table(TrainSettings, table_in(settings or ()))
    from atoll.demo.trainer import loop
    from atoll.learner.site_options import SiteOptions  # deferred: importing torch takes seconds

    log_to_stderr("info")
    options = SiteOptions(tapes=tapes, leave_s=leave_s, leave_on=(signal.SIGTERM, signal.SIGINT))
    done = loop.take_part(train, invite, name, options, min_step_s, metrics)
    # `atoll run` would take the exit code 0 for a loop that is shorter than the run.
    code = site.TOLD_TO_STOP if site.is_supervised() and not done.has_ended else 0
    raise typer.Exit(code)
