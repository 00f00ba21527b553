"""Asks the user, once for all machines, whether to trust SSH host keys that are new."""

from __future__ import annotations

from collections.abc import Iterable

import typer

from atoll.cli.output import can_prompt, warn
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines import engine_at
from atoll.launcher.engines.host_keys import new_host_keys, trust
from atoll.launcher.places import in_parallel


def confirm_host_keys(places: Iterable[str], run: str, folder: RunFolder, accepts: bool) -> None:
    """Show the places' new host keys, and trust them if the user agrees. `accepts` is the option
    --accept-host-keys. Raises SettingsError otherwise.
    """
    engines = [engine_at(place, run, folder) for place in dict.fromkeys(places)]
    destinations = [args for engine in engines for args in engine.ssh_destinations]
    found = in_parallel(new_host_keys, destinations)
    keys = list(dict.fromkeys(key for of_machine in found for key in of_machine))
    if not keys:
        return
    warn("these SSH host keys are new. Compare them with those that your provider shows:")
    for key in keys:
        warn(f"  {key.description}")
    if not (accepts or (can_prompt() and typer.confirm("Trust them?", err=True))):
        raise SettingsError("the new host keys aren't trusted: to do so, add --accept-host-keys")
    trust(keys)
