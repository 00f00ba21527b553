"""The syncer's decisions on disk: written before they take effect, and read after a restart.

An example: learner b asks to take part, and gets life 7.

    `record`          numbers the record, 12, and keeps it in `pending`
    `Persisted(12)`   it is on disk. Only now does life 7 begin (`apply`), and b is told

If the syncer is killed in between, b has heard nothing and asks again. If it is killed later, the
record is read from disk (`recovered`), and life 7 continues. In both cases the same code applies
the record: `apply` in `state.py`.

`wait=False` is for decisions that are safe to lose in a crash, because the syncer would make them
again.
"""

from __future__ import annotations

import math

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.method.interface import Workload
from atoll.core.method.state import MethodState, Record
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings


class Journal(fx.Outbox):
    """The syncer's outbox. It also writes records, and applies them in order."""

    def __init__(self, settings: ProtocolSettings, state: MethodState, workload: Workload):
        super().__init__()
        self._settings = settings
        self._state = state
        self._workload = workload

    def record(self, kind: str, fields: dict[str, str], reason: Reason, wait: bool) -> None:
        """Write a decision to disk. With `wait`, it takes effect only once written."""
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
        self._state.apply(kind, fields, self._settings)

    def recovered(self, event: ev.RecordRecovered) -> None:
        """A record was read back from the log."""
        state = self._state
        if event.number in state.pending or event.number > state.record_number:
            self.catch_up(event.number)
            state.pending.pop(event.number, None)
            state.record_number = max(state.record_number, event.number)
            self.apply(event.kind, dict(event.fields))

    def catch_up(self, before: float = math.inf) -> None:
        """Apply the records that weren't on disk yet when the snapshot was taken."""
        pending = self._state.pending
        for number in sorted(number for number in pending if number < before):
            record = pending.pop(number)
            self.apply(record.kind, record.fields)
