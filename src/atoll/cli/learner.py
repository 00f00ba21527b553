"""`atoll learner`: train a built-in model as one learner of a run.

A *learner* is a site's training process. This hidden command is the trainer that `atoll demo` and
`atoll chaos` start. Its training loop is in `demo/trainer/loop.py`.
"""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import log_to_stderr
from atoll.common.protocol import site
from atoll.core.settings import LEAVE_S
from atoll.demo.trainer.settings import TrainSettings, table_in
from atoll.syncer.settings_tables import from_table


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
        typer.Option(
            metavar="S",
            help="Seconds to upload unsent work when stopping, on top of the transfer time.",
        ),
    ] = LEAVE_S,
) -> None:
    """Train a built-in model as one learner of a run.

    The model is a small language model, for trying a run before you use your own. The learner exits
    when the run is over. On SIGTERM or Ctrl-C it sends its remaining work and exits with code 0; a
    second signal ends it immediately.
    """
    train = from_table(TrainSettings, table_in(settings or ()))
    from atoll.demo.trainer import loop
    from atoll.learner.site_options import SiteOptions  # deferred: importing torch takes seconds

    log_to_stderr("info")
    options = SiteOptions(tapes=tapes, leave_s=leave_s, leave_on=(signal.SIGTERM, signal.SIGINT))
    done = loop.take_part(train, invite, name, options, min_step_s, metrics)
    # To a supervisor such as `atoll run`, exit code 0 means that the loop has finished its
    # training. So a supervised learner that was stopped early needs another code.
    code = site.TOLD_TO_STOP if site.is_supervised() and not done.has_ended else 0
    raise typer.Exit(code)
