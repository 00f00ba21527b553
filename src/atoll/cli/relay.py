"""`atoll relay`: what `atoll up` starts for sites that can't reach the syncer. It isn't listed."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.relay import keep_relay


def relay(folder: Annotated[Path, typer.Argument(help="The run's folder.")]) -> None:
    """Carry the sites' traffic through this machine, until the run is over."""
    keep_relay(RunFolder(folder))
