"""Logs what the user or a site's supervisor says about which sites belong to the run.

    command       means                                   record
    SitesListed   `atoll up` is starting these sites      `listed`
    Finished      a site's command has succeeded          `finished` (`loop_ends.py`)
    GaveUp        a site's command won't be restarted     `gave_up`
    RetireAsked   the user has typed `atoll remove`       `retired`

Nothing here changes the state. `records.py` does that when it applies the records.
"""

from __future__ import annotations

from typing import assert_never

from atoll.core import events as ev
from atoll.core.method.interface import Command, Recorder
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, GAVE_UP, RETIRED
from atoll.core.workload import loop_ends, loop_orders
from atoll.core.workload.state import WorkloadState


def record_command(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    command: Command,
    was_member: bool,
    out: Recorder,
) -> None:
    """Log a command. `was_member` says whether the site that it names was in the run until now."""
    match command:
        case ev.SitesListed(sites, has_own_data):
            fields = {"sites": " ".join(sites)}
            if has_own_data:
                fields["has_own_data"] = "yes"
            if left_stopped := loop_orders.sites_to_leave_stopped(state, settings, run, sites):
                fields["spare"] = " ".join(left_stopped)
            out.record("listed", fields, Reason("listed", "the sites are starting"), wait=False)
        case ev.Finished(name, steps):
            loop_ends.record_end(state, settings, run, name, steps, out, is_confirmed=True)
        case ev.GaveUp(name):
            fields = {"learner": name, "since_s": str(state.view.now_s)}
            out.record("gave_up", fields, Reason("gave_up", GAVE_UP), wait=False)
        case ev.RetireAsked(name) if was_member or name in state.missing or state.seats.of(name):
            out.record("retired", {"learner": name}, Reason("retired", RETIRED), wait=True)
        case ev.RetireAsked(name):
            who = ", ".join([*state.missing, *state.view.roster.names(AWAY)]) or "nobody"
            out.refuse(name, "not_missing", f"no missing site is named {name!r}. Missing: {who}")
        case _:
            assert_never(command)
