"""`atoll logs`: show the output of a site or syncer that `atoll up` has started.

A *part* is the run's syncer or one of its sites. A *place* is where a part runs, such as
`ssh://me@box`; variables called `on` hold a place. The output is fetched from that place.
"""

from __future__ import annotations

from typing import Annotated

import typer

from atoll.cli.launched_run import launched_run
from atoll.cli.output import AsJson, LaunchedRun, RunDir, SitePlaces, print_json
from atoll.core.settings import SettingsError
from atoll.core.wording import printable
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.found_run import FoundRun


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
    """Show the output of a site or syncer that `atoll up` has started.

    Without a site, this lists the syncer and the sites, with their places and states.
    """
    with launched_run(run, sites, directory) as found:
        parts = found.parts()
        text = _output_of(found, site, lines) if site else _list_of_parts(found)
    if as_json:
        states = {name: {"on": on, "state": state.phase} for name, (on, state) in parts.items()}
        print_json({"command": "logs", "parts": states, "text": text})
    else:
        print(printable(text), end="")


def _list_of_parts(found: FoundRun) -> str:
    """A line for each part with its place and state, and for each place that didn't answer."""
    rows = [
        (name, on, f"{state.phase} {state.why}".strip())
        for name, (on, state) in found.parts().items()
    ]
    rows += [(", ".join(found.names_at(on)), on, why) for on, why in found.failed_places.items()]
    return "".join(f"{name:<16} {on:<32} {state}\n" for name, on, state in rows)


def _output_of(found: FoundRun, name: str, num_lines: int) -> str:
    """The last lines that a part has printed. Raises if the part is unreachable or unknown."""
    parts = found.parts()
    if name in parts:
        on, _ = parts[name]
        return found.places[on].logs(name, num_lines)
    for on, why in found.failed_places.items():  # the places that didn't answer
        if name in found.names_at(on):
            raise EngineError(f"{name} ({on}): {why}")
    raise SettingsError(f"run {found.name!r} has no {name!r}: use one of {', '.join(parts)}")
