"""`atoll relay`: a hidden command that forwards traffic for sites that can't reach the syncer.

`atoll up` starts it on the user's machine, which can reach both sides over SSH. See
`launcher/relay.py`.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.relay import keep_relay


def relay(folder: Annotated[Path, typer.Argument(help="The run's folder.")]) -> None:
    """Forward the sites' traffic through this machine, until the run is over."""
    keep_relay(RunFolder(folder))
