"""Writes the syncer's decisions to the run's log, and applies them again after a restart.

A *record* is one such decision, as a kind and some string fields. Normally a record only takes
effect once it is on disk, so that no learner hears of a decision that a crash could undo. An
example, in which learner b asks to join:

    `record(...)`     gives the record number 12, keeps it in `pending`, and has it written
    `Persisted(12)`   the driver reports that it is on disk. Only now does b join (`apply`)

If the syncer is killed before the write, b has heard nothing and asks again. If it is killed
afterwards, the record is read back from the log (`recovered`), and b is still a member. The same
code applies a record in both cases.

`wait=False` is for decisions that are safe to lose in a crash, because the syncer would make them
again.
"""

from __future__ import annotations

import math

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.method.interface import Workload
from atoll.core.method.records import apply_record
from atoll.core.method.state import MethodState, Record
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings


class Journal(fx.Outbox):
    """Collects the effects of the current event like any `Outbox`, and also handles records."""

    def __init__(self, settings: ProtocolSettings, state: MethodState, workload: Workload):
        super().__init__()
        self._settings = settings
        self._state = state
        self._workload = workload

    def record(self, kind: str, fields: dict[str, str], reason: Reason, wait: bool) -> None:
        """Have a record written to the log.

        With `wait`, the record takes effect once it is on disk. Otherwise it takes effect now.
        """
        self._state.record_number += 1
        number = self._state.record_number
        if wait:
            self._state.pending[number] = Record(kind, fields)
        else:
            self.apply(kind, fields)
        self.add(fx.Persist(number, kind, tuple(fields.items()), reason))

    def apply(self, kind: str, fields: dict[str, str]) -> None:
        """Apply a record to the workload, and then to the method's state."""
        self._workload.apply(kind, fields)
        apply_record(self._state, kind, fields, self._settings)

    def recovered(self, event: ev.RecordRecovered) -> None:
        """Apply a record that was read back from the log, unless the snapshot already has it."""
        state = self._state
        is_unapplied = event.number in state.pending or event.number > state.record_number
        if is_unapplied:
            self.catch_up(event.number)
            state.pending.pop(event.number, None)
            state.record_number = max(state.record_number, event.number)
            self.apply(event.kind, dict(event.fields))

    def catch_up(self, before: float = math.inf) -> None:
        """Apply the snapshot's pending records whose numbers are below `before`.

        A record that was still being written when the snapshot was taken may be missing from the
        log entries that are replayed. It is applied from `pending` instead, in its turn.
        """
        pending = self._state.pending
        for number in sorted(number for number in pending if number < before):
            record = pending.pop(number)
            self.apply(record.kind, record.fields)
