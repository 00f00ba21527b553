"""Leaves a copy of the run's folder (`config/run_copy.py`) with each part that `atoll up` starts.

This also chooses the *standbys*: the sites that take over if the syncer of a run in a store is lost
(`node/standby.py`). The copy is no part of a site's configuration, so no site has to be restarted
to become a standby, or to stop being one.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from atoll.launcher.collected_errors import Announcer
from atoll.launcher.config.run_copy import next_copy
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import Part
from atoll.launcher.places import Places, in_parallel
from atoll.launcher.request import LaunchRequest


def standbys_of(request: LaunchRequest, known: KnownRun, places: Places) -> list[Part]:
    """The first site on each SSH machine, if the run has a store.

    That includes the syncer's own machine, whose syncer exits once a standby has replaced it.
    """
    if not (request.store and request.file.launch.standbys):
        return []
    by_machine: dict[str, Part] = {}
    for part in known.parts.values():
        engine = places[part.table.on]
        if engine.takes_tunnels and not part.is_syncer:
            by_machine.setdefault(engine.syncer_on, part)
    return list(by_machine.values())


def leave_copies(request: LaunchRequest, known: KnownRun, places: Places, say: Announcer) -> None:
    """Upload the copies. The run goes on if that fails at some machine, but the user is told."""
    whole = next_copy(request.folder, known.parts[SYNCER].table.on)
    copies = {name: replace(whole, records=None) for name in known.parts} | {SYNCER: whole}
    for part in standbys_of(request, known, places):
        copies[part.name] = replace(whole, is_standby=True)

    def upload(part: Part) -> None:
        try:
            places[part.table.on].leave_run_copy(part.name, msgspec.json.encode(copies[part.name]))
        except EngineError as error:
            say(part.name, f"hasn't got the run's records, so {request.repeat}: {error}")

    in_parallel(upload, known.parts.values())
