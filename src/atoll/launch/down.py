"""`atoll down`: ends a run in order, fetches its model, and removes everything.

Any one place that has the syncer is enough to find the whole run, because the syncer's part lists
the other places and holds the run's keys. Whatever fails, every part that can be reached is
stopped, since it costs money. Nothing is deleted until the model has been fetched and verified.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import count
from pathlib import Path

import msgspec

from atoll.control.access import AccessError
from atoll.control.access.invite import INVITE, Invite, invite_in
from atoll.control.access.passes import ANYBODY, Role, Secret
from atoll.core.reasons import ENDED
from atoll.core.settings import SettingsError
from atoll.core.syncer.state import FINISHING, INITIAL
from atoll.launch.engines import EngineError, last_line
from atoll.launch.part import Part, PartState
from atoll.launch.parts import Places, about, at_once
from atoll.launch.up import ANSWER_S, NUM_LINES, POLL_S, START_S, recorded_places
from atoll.links import LinkError
from atoll.links.endpoint import find_invite
from atoll.run.run_folder import RunFolder, invite_at, refuse_taken
from atoll.run.sites import HERE, SYNCER
from atoll.run.watcher import RefusedHereError, UnreachableError, Watcher, ask_to_stop
from atoll.store import StoreError
from atoll.store.interface import Blobs
from atoll.store.log.identity import RUN_ID, check_run, delete_run
from atoll.store.log.reader import has_begun, read_run
from atoll.store.log.versions import stored_model
from atoll.store.places import store_at

END_S = 600.0
"""How long the last round may go without a merge. After that, the sites are stopped anyway."""


@dataclass(frozen=True)
class WantedExport:
    """Where and how to save the model: the options of `atoll export`."""

    out: Path | None
    base: str
    partial: bool
    fp32: bool


@dataclass
class Teardown:
    """A run, as found at its places. Call `find` first, and `close` last."""

    name: str
    folder: RunFolder
    known: list[str]
    """Places to look at, besides those in the run's folder."""
    store: str = ""
    say: Callable[[str], None] = print
    found: dict[str, dict[str, PartState]] = field(default_factory=dict)
    """The parts at each place that has answered."""
    left: dict[str, str] = field(default_factory=dict)
    """The places where something may be left, and why."""
    syncer: Part | None = None
    model: Path | None = None
    """Where the model was saved."""

    def __post_init__(self) -> None:
        self.places = Places(self.name, self.folder)
        self._recorded = recorded_places(self.folder)
        self._done: set[tuple[str, str, str]] = set()
        """The calls of `_for_each` that have worked."""
        self._syncer_on = dict(self._recorded).get(SYNCER, "")

    def close(self) -> None:
        """Let go of the engines."""
        self.places.close()

    def find(self) -> None:
        """Look at every place that the run may use."""
        self._look([*self.known, *(on for _, on in self._recorded)])
        for on in [on for on, parts in self.found.items() if SYNCER in parts]:
            with self._noting(on):
                self.syncer = self.syncer or self.places[on].read_syncer()
                self._syncer_on = self._syncer_on or on
        if self.syncer is not None:
            if self.folder.run_id not in ("", self.syncer.run_id):
                raise SettingsError(
                    f"the run {self.name!r} on {self.syncer.table.on} isn't the one in "
                    f"{self.folder.root}. To end it anyway, use --dir with a folder that is empty"
                )
            self._syncer_on = self.syncer.table.on
            self._look([self._syncer_on, *self.syncer.places])
        if not (any(self.found.values()) or self.left or self.folder.invite.exists()):
            raise SettingsError(
                f"there is no run {self.name!r} in {self.folder.root}"
                + "".join(f" or on {on}" for on in self.found)
                + ": pass its file, its --dir, or the place of its syncer with --site"
            )

    def _look(self, places: Iterable[str]) -> None:
        def look(on: str) -> None:
            with self._noting(on):
                self.found[on] = self.places[on].look()

        at_once(look, [on for on in dict.fromkeys(places) if on not in (*self.found, *self.left)])

    @contextmanager
    def _noting(self, on: str) -> Iterator[None]:
        """Note an engine's error, and go on."""
        try:
            yield
        except EngineError as error:
            self.left.setdefault(on, str(error))

    def parts(self) -> dict[str, tuple[str, PartState]]:
        """The place and the state of each part. Places with one home directory see each other's."""
        found: dict[str, tuple[str, PartState]] = {}
        for on, states in self.found.items():
            for name, state in states.items():
                if name not in found or state.is_active or (name, on) in self._recorded:
                    found[name] = (on, state)
        return found

    def names_at(self, on: str) -> list[str]:
        """The parts that are, or should be, at a place."""
        recorded = (name for name, place in self._recorded if place == on)
        return list(dict.fromkeys([*self.found.get(on, ()), *recorded]))

    # ------------------------------------------------------------ the three steps

    def check_out(self, out: Path) -> None:
        """Raise SettingsError if the model couldn't be saved there."""
        if self.syncer is not None or self.store:
            refuse_taken(out, "--out")
        if self.folder.root.resolve() in (out.resolve(), *out.resolve().parents):
            raise SettingsError(f"{self.folder.root} will be deleted: use another --out")

    def end(self, wanted: WantedExport, discards: bool) -> None:
        """Stop, fetch and remove. If the model can't be fetched, this raises after stopping."""
        invite = self._invite()
        try:
            if invite is not None and invite.pass_.allows(Role.OPERATOR) and not discards:
                self._end_in_order(invite)
            self._for_each("stop", is_syncer=False)
            if not discards:
                self._fetch(invite, wanted)
        finally:
            self._for_each("stop", is_syncer=False)
            self._for_each("stop", is_syncer=True)
        self.say("removing everything")
        self._for_each("remove", is_syncer=False)
        self._for_each("remove", is_syncer=True)
        if invite is not None and invite.store and self._syncer_on not in self.left:
            check_run(blobs := store_at(invite.store), invite.run_id)
            delete_run(blobs)
        if not self.left and self.folder.invite.exists():
            shutil.rmtree(self.folder.root)

    def _for_each(self, verb: str, is_syncer: bool) -> None:
        """Call a method of the engines for all sites, or for the syncer."""

        def do(job: tuple[str, str]) -> None:
            name, on = job
            with self._noting(on):
                getattr(self.places[on], verb)(name)
                self._done.add((verb, name, on))

        jobs = [
            (name, on)
            for on in self.found
            for name in self.names_at(on)
            if (name == SYNCER) == is_syncer and (verb, name, on) not in self._done
        ]
        at_once(do, [job for job in jobs if verb == "stop" or ("stop", *job) in self._done])

    def _invite(self) -> Invite | None:
        """The run's invite, as an operator if its secret can be found."""
        if self.folder.invite.exists():
            return invite_at(self.folder.root)
        if self.syncer is not None:
            invite = invite_in(self.syncer.files[INVITE].encode(), Path(INVITE))
            return invite.with_pass(
                Secret(self.syncer.files["keys/secret"]), ANYBODY, Role.OPERATOR
            )
        return find_invite(self.store) if self.store else None

    @contextmanager
    def _reaching(self, invite: Invite) -> Iterator[Watcher]:
        with ExitStack() as stack:
            if not invite.store and self.syncer is not None:
                address = stack.enter_context(self.places[self._syncer_on].reach(self.syncer.port))
                invite = replace(invite, addresses=(address,))
            yield Watcher(invite)

    def _syncer_state(self) -> PartState:
        return self.places[self._syncer_on].look().get(SYNCER, PartState("stopped"))

    def _end_in_order(self, invite: Invite) -> None:
        """Have the syncer merge the sites' remaining work, as `atoll stop` does."""
        if self.found.get(self._syncer_on, {}).get(SYNCER, PartState("stopped")).phase != "running":
            return
        self.say("ending the run")
        until_s, merged = time.monotonic() + END_S, 0
        with suppress(EngineError, RefusedHereError), self._reaching(invite) as watcher:
            while (look := watcher.look()).status.get("phase") not in (ENDED, "starting", INITIAL):
                if look.answers and look.status["phase"] != FINISHING:
                    with suppress(UnreachableError):
                        ask_to_stop(watcher.invite)
                if look.status.get("phase") == FINISHING and look.status["merged"] > merged:
                    until_s, merged = time.monotonic() + END_S, look.status["merged"]
                is_gone = look.silent_s > 5 and not self._syncer_state().is_active
                if is_gone or look.silent_s > ANSWER_S or time.monotonic() > until_s:
                    return
                time.sleep(4 * POLL_S)

    def _fetch(self, invite: Invite | None, wanted: WantedExport) -> None:
        has_log_here = self._syncer_on in ("", HERE) and self.folder.invite.exists()
        if invite is not None and (invite.store or has_log_here):
            blobs = store_at(invite.store) if invite.store else self.folder.blobs()
            if invite.store and self.syncer is not None and blobs.get(RUN_ID) is None:
                raise EngineError(f"this machine doesn't see the run in {invite.store}: mount that")
            self._for_each("stop", is_syncer=True)  # so that the newest model stays the newest
            found = stored_model(read_run(blobs)) if has_begun(blobs) else None
            if found is not None and len(found.chains) == found.layout.num_fragments:
                self._save(invite, blobs, wanted)
        elif self.syncer is not None and invite is not None:
            with about(SYNCER, self._syncer_on), self._serving(self.syncer, invite) as watcher:
                if watcher.look().status["phase"] not in ("starting", INITIAL):
                    self._save(watcher.invite, None, wanted)
        elif self._syncer_on in self.left or (self.left and not self._syncer_on):
            raise EngineError("can't reach the syncer, which has the model")
        elif not self._syncer_on and any(self.found.values()):
            raise EngineError("can't find the syncer: name its place with --site")
        if self.model is None:
            self.say("the run has no model to fetch")

    @contextmanager
    def _serving(self, syncer: Part, invite: Invite) -> Iterator[Watcher]:
        """Start the syncer again, only to serve the model: it exits when the run ends."""
        engine, syncer = (
            self.places[self._syncer_on],
            msgspec.structs.replace(syncer, keeps_serving=True),
        )
        self.say("asking the syncer for the model")
        engine.stop(SYNCER)
        engine.prepare(syncer, None)
        engine.start(syncer)
        with self._reaching(invite) as watcher:
            while not (look := watcher.look()).answers:
                if not self._syncer_state().is_active or look.silent_s > START_S:
                    said = engine.logs(SYNCER, NUM_LINES)
                    raise EngineError(f"it doesn't serve the model: {last_line(said)}", said)
                time.sleep(max(POLL_S, engine.look_s / 3))
            yield watcher

    def _save(self, invite: Invite, blobs: Blobs | None, wanted: WantedExport) -> None:
        """Download the model from the store, or else from the syncer."""
        from atoll.run.export import write_verified  # deferred: importing torch takes seconds
        from atoll.run.parameters import from_store, from_syncer

        numbers = ("" if number == 1 else f"-{number}" for number in count(1))
        free = (path for each in numbers if not (path := Path(f"{self.name}-model{each}")).exists())
        out = wanted.out or next(free)
        self.say(f"fetching the model into {out}")
        if blobs is None:
            parameters = from_syncer(invite, wanted.fp32)
        else:
            parameters = from_store(invite, self.folder.root, blobs, wanted.fp32)
        write_verified(out, parameters, wanted.base, wanted.partial)
        self.model = out


@contextmanager
def found_run(
    name: str, folder: RunFolder, known: list[str], store: str, say: Callable[[str], None]
) -> Iterator[Teardown]:
    """Find a run's parts. Raises SettingsError if there is no trace of it."""
    with closing(Teardown(name, folder, known, store, say)) as run:
        run.find()
        yield run


FETCH_ERRORS = (ValueError, AccessError, StoreError, LinkError, OSError)
"""What may keep `Teardown.end` from fetching the model."""
