"""`atoll logs`: show what a site or the syncer has printed."""

from __future__ import annotations

from typing import Annotated

import typer

from atoll.cli.down import launched_run
from atoll.cli.output import AsJson, LaunchedRun, RunDir, SitePlaces, print_json
from atoll.core.settings import SettingsError
from atoll.launcher.engines.calls import EngineError, printable


def logs(
    run: LaunchedRun,
    site: Annotated[
        str, typer.Argument(help="A site's name, or `syncer`. Default: list them all.")
    ] = "",
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="How many lines.")] = 100,
    sites: SitePlaces = None,
    directory: RunDir = None,
    as_json: AsJson = False,
) -> None:
    """Show what a site or the syncer of `atoll up` has printed.

    Without a site, this lists the run's parts, with their places and states.
    """
    with launched_run(run, sites, directory) as found:
        parts = found.parts()
        if not site:
            rows = [
                (name, on, f"{state.phase} {state.why}".strip())
                for name, (on, state) in parts.items()
            ]
            rows += [(", ".join(found.names_at(on)), on, why) for on, why in found.left.items()]
            text = "".join(f"{name:<16} {on:<32} {state}\n" for name, on, state in rows)
        elif site in parts:
            text = found.places[parts[site][0]].logs(site, lines)
        else:
            for on, why in found.left.items():
                if site in found.names_at(on):
                    raise EngineError(f"{site} ({on}): {why}")
            raise SettingsError(
                f"run {found.name!r} has no {site!r}: use one of {', '.join(parts)}"
            )
    if as_json:
        states = {name: {"on": on, "state": state.phase} for name, (on, state) in parts.items()}
        print_json({"command": "logs", "parts": states, "text": text})
    else:
        print(printable(text), end="")
