"""The run that a syncer serves, once its layout is known: its core, and its parameters in memory.

A version is only added here after it is on disk, so everything here may be sent to learners.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import msgspec
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from atoll.core import effects as fx
from atoll.core import events as ev
from atoll.core.roster import LEFT
from atoll.core.syncer import SyncerCore
from atoll.core.syncer_state import SyncerState
from atoll.syncer import SyncerError
from atoll.syncer.settings import SyncerSettings
from atoll.tape.format import Header
from atoll.tape.record import TapeWriter
from atoll.tensors import Layout
from atoll.tensors.canonical_names import canonical_names
from atoll.tensors.flat import gather
from atoll.tensors.merge import FragmentState, mergers_of
from atoll.tensors.published import Chain, Update
from atoll.tensors.settings import Merging


class OpenRun:
    """Holds the core (control thread only) and the parameters (readable from any thread).

    `tapes`: a folder in which to record all events and effects. If the process is killed, the end
    of the tape may be missing. `atoll verify` accepts that.
    """

    def __init__(
        self,
        core: SyncerCore,
        parameters: GlobalParameters,
        clock: Callable[[], float],
        tapes: Path | None = None,
    ) -> None:
        self.core = core
        self.parameters = parameters
        self.carry_out: Callable[[fx.Effect], None] | None = None
        self.clock = clock
        self._tape = None if tapes is None else _tape_of(tapes, core, clock)
        self._is_busy = False

    @property
    def state(self) -> SyncerState:
        """The core's state, read-only."""
        return self.core.state

    def names_in_use(self) -> list[str]:
        """Learners that are joining, are in the run, or just left and may have unmerged work."""
        since_s, members = self.clock() - self.core.run.max_away_s, self.state.roster.members
        present = [name for name, m in members.items() if m.state != LEFT or m.since_s > since_s]
        return [*present, *self.state.asking]

    def tell(self, event: ev.SyncerEvent) -> list[fx.Effect]:
        """Handle an event, carry out its effects, and return them."""
        assert self.carry_out is not None, "the driver sets carry_out when the run begins"
        assert not self._is_busy, "an effect may only post events for later"
        self._is_busy = True
        try:
            effects = self._handle(event)
            for effect in effects:
                self.carry_out(effect)
        finally:
            self._is_busy = False
        return effects

    def replay(self, event: ev.RecordRecovered | ev.MergeRecovered) -> None:
        """Handle an event from the log, without carrying out effects."""
        self._handle(event)

    def tick(self) -> None:
        """Called when the core's timer fires."""
        if self.core.next_deadline_s() <= self.clock():
            self.tell(ev.Tick())

    def close(self) -> None:
        """Close the tape."""
        if self._tape is not None:
            self._tape.close()

    def _handle(self, event: ev.SyncerEvent) -> list[fx.Effect]:
        now_s = self.clock()
        effects = self.core.handle(now_s, event)
        if self._tape is not None:
            self._tape.record(now_s, event, effects)
        if isinstance(event, ev.Tick):
            assert self.core.next_deadline_s() > now_s, "the core would spin: its deadline passed"
        return effects


def _tape_of(root: Path, core: SyncerCore, clock: Callable[[], float]) -> TapeWriter:
    """A new tape. It has to begin before the core's first event."""
    header = Header(
        party="syncer",
        role="syncer",
        settings=core.settings,
        layout=core.run.layout,
        run=core.run,
        clock_s=time.monotonic() - clock(),
    )
    return TapeWriter(root, header, core.state)


class GlobalParameters:
    """The state and the published versions of each fragment.

    Only the control thread writes here. States are replaced rather than modified, so a thread that
    holds one can read it without a lock.
    """

    def __init__(self, layout: Layout, settings: SyncerSettings) -> None:
        self.layout = layout
        self.fingerprint = layout.fingerprint()
        self.layout_json = msgspec.json.encode(layout.to_dict())
        self.mergers = mergers_of(layout.fragments, settings.merge)
        self.merging: Merging | None = None
        """How the run merges; None until version 0 is complete."""
        self._settings = settings
        self._lock = threading.Lock()
        self._states: dict[int, FragmentState] = {}
        self._chains: dict[int, Chain] = {}

    def merging_of(self, states: Mapping[int, FragmentState]) -> Merging | None:
        """Choose how to merge, from the values of version 0; None if a fragment is still missing.

        The choice has to go into the same log entry as the last fragment of version 0.
        """
        if len(states) < self.layout.num_fragments:
            return None
        return self._settings.merging(self.layout, {p: each.theta for p, each in states.items()})

    def merge_as(self, merging: Merging) -> None:
        """Apply the result of `merging_of` once it is on disk. Nothing is merged before that."""
        self.merging = merging
        self.mergers = mergers_of(self.layout.fragments, merging.settings)

    def begin(self, fragment: int, state: FragmentState, increments: Sequence[Tensor] = ()) -> None:
        """Set the first version of a fragment: 0, or what was read from the log."""
        with self._lock:
            assert fragment not in self._states, "a fragment begins once"
            self._states[fragment] = state
            self._chains[fragment] = Chain(state.published, increments)

    def advance(self, fragment: int, state: FragmentState, increment: Tensor) -> None:
        """Add the next version of a fragment, once it is on disk."""
        with self._lock:
            self._chains[fragment].append(state.published, increment)
            self._states[fragment] = state

    def state(self, fragment: int) -> FragmentState | None:
        """The newest state of a fragment; None before version 0."""
        with self._lock:
            return self._states.get(fragment)

    def update_from(self, fragment: int, base: int | None) -> Update | None:
        """The update from version `base` (None: from scratch) to the newest; None before version 0.

        Raises ValueError if the base was never published.
        """
        with self._lock:
            chain = self._chains.get(fragment)
            return None if chain is None else chain.update_from(base)

    def states(self) -> dict[int, FragmentState]:
        """The newest state of every fragment."""
        with self._lock:
            return dict(self._states)


def check_initial_file(path: str) -> None:
    """Raise SyncerError if the file is missing."""
    if path and not Path(path).is_file():
        raise SyncerError(f"initial_file = {path!r} doesn't exist: use a safetensors file")


def states_in_file(path: str, parameters: GlobalParameters) -> list[tuple[int, FragmentState]]:
    """Read version 0 of each fragment that lacks it. Raises SyncerError if the file is unusable."""
    layout = parameters.layout
    missing = [p for p in range(layout.num_fragments) if parameters.state(p) is None]
    if not missing:
        return []
    try:
        loaded = load_file(path)
    except (OSError, SafetensorError) as error:
        raise SyncerError(f"can't read the initial weights from {path}: {error}") from error
    names = list(loaded)
    tensors = {new: loaded[old] for old, new in zip(names, canonical_names(names), strict=True)}
    try:
        return [(p, parameters.mergers[p].initial(gather(layout, p, tensors))) for p in missing]
    except ValueError as error:
        raise SyncerError(f"the initial weights in {path} don't fit: {error}") from error
