"""Reads what a *part* (the syncer or a site) has printed, to tell the user why it has failed.

A part has *crashed* if its supervisor starts its command again, and *failed* if `atoll up` can't
count on it any more. `log_excerpts.py` picks the lines that are worth showing.
"""

from __future__ import annotations

from contextlib import suppress

from atoll.launcher.collected_errors import Announcer
from atoll.launcher.engines import Engine
from atoll.launcher.engines.calls import EngineError, last_line
from atoll.launcher.known_run import KnownRun
from atoll.launcher.log_excerpts import NUM_SEARCHED_LINES, crash_excerpt
from atoll.launcher.places import Places


class PartLogs:
    """Access to the logs of the parts in `known`, on whichever machines they are."""

    def __init__(self, known: KnownRun, places: Places, say: Announcer) -> None:
        self._known = known
        self._places = places
        self._say = say
        self._shown_errors: set[str] = set()
        """The last line of each traceback that has been shown, so that it is only shown once."""

    def show_crash(self, name: str) -> None:
        """Tell the user that a part has crashed, with the traceback unless that is known."""
        why = self._known.states[name].node.why
        output = crash_excerpt(self.tail(name), why)
        error = output.rpartition("\n")[2]
        is_known = error in self._shown_errors  # another site has shown the whole traceback
        self._shown_errors.add(error)
        self._say(name, f"has crashed, and is restarting: {why}", error if is_known else output)

    def error_for(self, name: str, why: str = "") -> EngineError:
        """Build the error for a failed part. Without `why`, its state or log has the reason."""
        state = self._known.state_of(name)
        who = f"{name} ({self._engine(name).on})"
        # The supervisor may have reported a typed problem, which `explain_once` puts into words.
        if not why and (text := self._known.explain_once(state.node.encoded_problem, name)):
            return EngineError(f"{who}: {text}")  # its log would only repeat the problem
        log = self.tail(name)
        if state.is_active:
            why = why or state.node.why
        else:  # the part has exited, and its start script has probably printed why
            atoll_lines = [line for line in log.splitlines() if "atoll: " in line]
            printed_reason = last_line(atoll_lines[-1] if atoll_lines else log)
            why = state.why or printed_reason or "it has stopped"
        return EngineError(f"{who}: {why}", crash_excerpt(log, why))

    def tail(self, name: str, num_lines: int = NUM_SEARCHED_LINES) -> str:
        """The last lines of a part's log; empty if its place doesn't answer."""
        with suppress(EngineError):
            return self._engine(name).logs(name, num_lines)
        return ""

    def _engine(self, name: str) -> Engine:
        return self._places[self._known.parts[name].table.on]
