"""Shared data streams: which one this learner reads, and how far it has read.

A position is opaque to Atoll. It is the stream's `state_dict()` as JSON, or any text that
the loop passes to `acknowledge`. A position is reported with the step that used the data, so a
crash may repeat data but never skips any.

A learner holds only one stream at a time, so that there are enough to go around. While it waits
for the next stream, it repeats the previous one (`is_repeat`).
"""

from __future__ import annotations

import json
import logging
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from atoll.core import events as ev
from atoll.core.messages import Granted
from atoll.learner.data.batches import DataGroup, Loop
from atoll.learner.errors import DataError

FIRST_LEASE_S = 30.0
"""How long to wait for the first stream."""
LONGEST_POSITION = 4096

log = logging.getLogger("atoll.learner")


class DataStream:
    """A data stream that is assigned to this learner.

        for stream in learner.streams(8):
            source = dataset.shard(num_shards=8, index=stream.index)
            for batch in stream.read(source):
                ...
                learner.step(tokens=...)

    `read` needs a source with `state_dict` and `load_state_dict`. With any other source, seek to
    `position` yourself, call `acknowledge` with the new position before each step, and call
    `finish` at the end.

    With several processes, all read the same stream, and each takes every n-th item.
    """

    def __init__(self, granted: Granted, incarnation: int, is_repeat: bool, data_group: DataGroup):
        self.index = granted.stream
        self.turn = granted.turn
        self.position = "" if is_repeat else granted.position
        self.is_repeat = is_repeat
        """Whether this stream is being repeated because no new one is available."""
        self.granted = granted
        self.incarnation = incarnation
        self.finished = False
        self.is_over: Callable[[], bool] = lambda: self.finished
        self._state: Callable[[], Any] | None = None
        self._data_group = data_group
        self._reported = (self.position, False)
        self._is_used = False

    def read(self, source: Iterable[Any]) -> Iterator[Any]:
        """Read the stream from where the previous learner left off."""
        _refuse_old_datasets(source)
        if self.position:
            load = getattr(source, "load_state_dict", None)
            if load is None:
                raise DataError(
                    f"{type(source).__name__} has no load_state_dict: start at stream.position"
                )
            load(json.loads(self.position))
        self._state = getattr(source, "state_dict", None)
        if self._state is None:
            raise DataError(f"{type(source).__name__} has no state_dict: use stream.acknowledge")
        items, num_groups = iter(source), self._data_group.num_groups
        while True:
            turn = list(islice(items, num_groups))
            if len(turn) < num_groups:  # not enough for every process
                break
            self._is_used = True
            yield turn[self._data_group.group]
            if self.is_over():
                return
        self.finish()

    def acknowledge(self, position: str) -> None:
        """Report how far the stream will have been read after the next step."""
        if len(position) > LONGEST_POSITION:
            raise DataError(
                f"the position passed to acknowledge() is too long: {len(position)} characters "
                f"(the limit is {LONGEST_POSITION})"
            )
        self.position = position

    def finish(self) -> None:
        """Report the end of the stream."""
        self.finished = True

    def stepped(self) -> list[ev.DataTaken]:
        """The positions to report after a step."""
        self._is_used = True
        if self._state is not None and not self.finished:
            try:
                self.acknowledge(json.dumps(self._state()))
            except TypeError as error:
                raise DataError(f"can't save the stream's state_dict as JSON: {error}") from error
        now = (self.position, self.finished)
        if self.is_repeat or now == self._reported:
            return []
        self._reported = now
        return [ev.DataTaken(self.granted.lease, *now)]

    @property
    def is_empty(self) -> bool:
        """Whether the stream ended before this learner, or any earlier one, got an item."""
        return self.finished and not (self._is_used or self.position)


def _refuse_old_datasets(source: Iterable[Any]) -> None:
    """Refuse `datasets` 5.0 and earlier, which save the wrong position.

    A restart would silently skip or repeat up to a thousand rows.
    """
    if type(source).__module__.partition(".")[0] == "datasets":
        found = str(sys.modules["datasets"].__version__)
        if tuple(int(part) for part in found.split(".")[:2]) < (5, 1):
            raise DataError(
                f"after a restart, datasets {found} resumes a stream at the wrong row: "
                "pip install 'datasets>=5.1'"
            )


class Streams:
    """Reads one stream after another. Each step calls `acknowledge`."""

    wants = False
    """Unlike `Batches`, this class asks for a lease only when the current stream ends."""

    def __init__(self, loop: Loop):
        self._loop = loop
        self._stream: DataStream | None = None
        self._ended: deque[DataStream] = deque()
        self._reading = False

    def read(self) -> Iterator[DataStream]:
        """Yield streams until the run is over. An unfinished stream is yielded again."""
        if self._reading:
            raise DataError("another loop is already reading this learner's streams: end it first")
        self._reading = True
        try:
            while self._loop.should_continue():
                yield self._next()
        finally:
            self._reading = False

    def acknowledge(self) -> list[ev.DataTaken]:
        """Record that a step has used everything read so far. Returns the positions to report."""
        positions = []
        while self._ended:
            stream = self._ended.popleft()
            if not self._is_from_earlier_life(stream):
                positions += stream.stepped()
        if self._stream is not None and not self._is_from_earlier_life(self._stream):
            positions += self._stream.stepped()
        return positions

    def ask(self) -> None:
        """Ask for a stream, unless this learner has one."""
        stream = self._stream
        held = stream is not None and not stream.is_repeat and not self._is_over(stream)
        self._loop.channel.inbox.put(ev.DataLow(0 if held or self._has_lease() else 1))

    # ------------------------------------------------------------ internals

    def _next(self) -> DataStream:
        last = self._stream
        if last is not None and not self._is_over(last):
            return self._hold(last.granted, last.is_repeat, last.position)
        if last is not None and last.is_empty:
            raise DataError(f"stream {last.index} is empty: there is nothing to train on")
        if last is not None and not last.is_repeat:
            self._ended.append(last)
        self.ask()
        if last is None:
            self._loop.wait(self._has_lease, FIRST_LEASE_S)
            if not self._has_lease():
                why = self._loop.channel.trouble or "other sites hold all the streams"
                raise DataError(
                    f"got no stream within {FIRST_LEASE_S:g} s ({why}): a run needs at least as "
                    f"many streams as sites, and this one has {self._loop.terms.num_streams}"
                )
        if self._has_lease():
            granted = self._loop.channel.leases.popleft().granted
            return self._hold(granted, False, granted.position)
        assert last is not None, "the first stream was waited for"
        log.warning("no stream is free right now: repeating stream %d", last.index)
        return self._hold(last.granted, True, "")

    def _hold(self, granted: Granted, is_repeat: bool, position: str) -> DataStream:
        stream = DataStream(
            granted, self._loop.channel.incarnation, is_repeat, self._loop.data_group
        )
        stream.position = position
        stream.is_over = lambda: self._is_over(stream) or not self._loop.should_continue()
        self._stream = stream
        if not is_repeat:
            self.ask()
        return stream

    def _is_from_earlier_life(self, stream: DataStream) -> bool:
        return stream.incarnation != self._loop.channel.incarnation

    def _is_over(self, stream: DataStream) -> bool:
        """Whether to stop reading a stream. A repeat stops as soon as a new stream arrives."""
        return (
            stream.finished
            or self._is_from_earlier_life(stream)
            or (stream.is_repeat and self._has_lease())
        )

    def _has_lease(self) -> bool:
        """Whether a new stream is waiting. Drops leases from an earlier life."""
        channel = self._loop.channel
        while channel.leases and channel.leases[0].incarnation != channel.incarnation:
            channel.leases.popleft()
        return bool(channel.leases)
