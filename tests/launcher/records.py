"""Run folders as the user's earlier commands would have left them."""

from __future__ import annotations

from pathlib import Path

from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.launch_record import PartAt
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.ssh_command import read_place


def typed(root: Path | str, *places: str, store: str = "") -> RunFolder:
    """A folder, for a command with these options."""
    return RunFolder(Path(root), Allowlist.of_options(map(read_place, places), store))


def record_up(folder: RunFolder, parts: dict[str, str], store: str = "") -> None:
    """Record that `atoll up` has started these parts, each at its place."""
    allowlist = folder.allowlist | typed("", *parts.values(), store=store).typed
    folder.update(parts=tuple(map(PartAt._make, parts.items())), typed=allowlist)
