"""The command line says which machines the user has now. This finds out what that means for a run.

    a place that         and                    so
    is on the command    doesn't answer         nothing happens: it may be a typo
    is new               has a left-off part    it is that machine, at a new address
    is left off          answers                its site is removed, and its files are fetched
    is left off          doesn't answer         it is gone, and nothing waits for it

The syncer moves if its place is left off, unless that place answers and has the run's only log.

The run's folder remembers the places that were left off. They keep their names, and if one answers
again, the next `up` or `down` clears it.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count
from typing import NamedTuple

import msgspec

from atoll.common.store.disk import write_whole
from atoll.common.store.log.reader import LOG, has_begun
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SYNCER, SitesFile
from atoll.launcher.engines import Engine
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import PartState, syncers_store
from atoll.launcher.outputs import OutputFolder, nodes_of, remove_part
from atoll.launcher.parts import Places, hosts_for_syncer, in_parallel


class LeftOff(msgspec.Struct, frozen=True):
    """A part whose place the user has left off the command."""

    name: str
    on: str
    is_removed: bool = False


class Placement(NamedTuple):
    """Where the syncer goes."""

    on: str
    why_lost: str = ""
    """Why the run's log can't be had, if the run can only go on from a site's copy."""


def recorded_places(folder: RunFolder) -> list[tuple[str, str]]:
    """The name and the place of each part that `up` may have started."""
    if not folder.places.exists():
        return []
    return [(name, on) for name, on in json.loads(folder.places.read_text(encoding="utf-8"))]


def left_off_in(folder: RunFolder) -> list[LeftOff]:
    """The parts that the run no longer has."""
    if not folder.left_off.exists():
        return []
    return msgspec.json.decode(folder.left_off.read_bytes(), type=list[LeftOff])


def has_lost_log(engine: Engine, has_syncer_part: bool) -> bool:
    """Whether the syncer has run, and this place's disk doesn't have its log."""
    folder = engine.folder
    if not folder.has_run.exists():
        return False
    if engine.on == HERE:
        return not has_begun(folder.blobs())
    nodes = engine.files(SYNCER)
    if not nodes:  # we can't look at its disk
        return not has_syncer_part
    return not nodes[0].has_files_in(syncers_store(engine.run, folder.run_id) / LOG)


class PlaceSurvey:
    """What places have of a run. Each is asked once."""

    def __init__(self, places: Places, folder: RunFolder) -> None:
        self._places, self._folder = places, folder
        self.recorded, self.left_off = recorded_places(folder), left_off_in(folder)
        self.found: dict[str, dict[str, PartState]] = {}
        self.silent: dict[str, EngineError] = {}

    def ask(self, places: Iterable[str]) -> None:
        """Ask these places at once, because each one that is gone takes seconds."""

        def ask_one(on: str) -> None:
            try:
                self.found[on] = self._places[on].states()
            except EngineError as error:
                self.silent[on] = error

        in_parallel(
            ask_one, [on for on in dict.fromkeys(places) if on not in self.found | self.silent]
        )

    def ask_all(self, file: SitesFile) -> None:
        """Ask the file's places, and those where the run may still have parts."""
        earlier = [part.on for part in self.left_off if not part.is_removed]
        self.ask([*self.named_in(file), *(on for _, on in self.recorded), *earlier])

    def ask_again(self) -> None:
        """Ask the places that have answered, because their parts have changed."""
        places, self.found = list(self.found), {}
        self.ask(places)

    def own_part(self, name: str, on: str) -> PartState | None:
        """The state of this run's part, if the place has answered, and has its folder."""
        state = self.found.get(on, {}).get(name)
        is_own = state is not None and state.stamp.partition("-")[0] in self._folder.run_ids
        return state if is_own else None

    def _has_moved(self, name: str, old: str, new: str) -> bool:
        """Whether a new place is an old one at another address, or at least has its disk."""
        self.ask([new])
        now = self.own_part(name, new)
        if now is None:
            return False
        self.ask([old])
        before = self.own_part(name, old)
        return now.is_active or before is None or not before.is_active

    # ------------------------------------------------------------ names

    def names_for(self, sites: Sequence[tuple[str, str]]) -> list[str]:
        """A name for each site of a command line, which gives its place and its own words."""
        earlier = [*self.recorded, *((part.name, part.on) for part in reversed(self.left_off))]
        free: dict[str, str] = {}
        for name, on in earlier:
            if name != SYNCER:
                free.setdefault(name, on)
        taken, words = {SYNCER, *free}, self._last_words()
        rules: list[Callable[[str, str, str], bool]] = [
            lambda name, on, args: free[name] == on and words.get(name) == args,
            lambda name, on, _: free[name] == on,
            lambda name, on, _: self._is_new(on) and self._has_moved(name, free[name], on),
        ]
        names: dict[int, str] = {}
        for fits in rules:
            for number, (on, args) in enumerate(sites):
                if number not in names:
                    found = next((name for name in free if fits(name, on, args)), None)
                    if found is not None:
                        names[number] = found
                        del free[found]
        for number, (on, _) in enumerate(sites):
            if number not in names:
                numbered = (_name_for(on) + (f"-{nth}" if nth > 1 else "") for nth in count(1))
                names[number] = next(name for name in numbered if name not in taken)
                taken.add(names[number])
        return [names[number] for number in range(len(sites))]

    def _is_new(self, on: str) -> bool:
        return all(on != known for _, known in self.recorded)

    def _last_words(self) -> dict[str, str]:
        """They tell sites at one place apart."""
        if not (self._folder.invite.exists() and self._folder.run_file.exists()):
            return {}
        try:
            tables = tomllib.loads(self._folder.run_file.read_text(encoding="utf-8"))["site"]
            return {table["name"]: table.get("args", "") for table in tables}
        except (tomllib.TOMLDecodeError, KeyError, TypeError):  # the user may have edited it
            return {}

    # ------------------------------------------------------------ the syncer

    def place_syncer(self, file: SitesFile) -> Placement:
        """Call `ask_all` first. Raises SettingsError."""
        old, chosen = dict(self.recorded).get(SYNCER, ""), file.syncer.on
        named = self.named_in(file)
        if file.launch.at:
            return Placement(chosen or (old if old in named else self._best_host(file)))
        folder = self._folder
        if not old and folder.resolved.exists() and has_begun(folder.blobs()):
            old = HERE  # it was started by hand
        if not old or not (folder.has_run.exists() or old in (*named, *self.found)):
            return Placement(chosen or self._best_host(file))
        if old not in named:
            moved = (on for on in named if self._has_moved(SYNCER, old, on))
            old = next(moved, old)
        if old in self.silent and old not in named:
            why = f"the syncer's machine, {old}, doesn't answer"
            return Placement(chosen or self._best_host(file), why)
        if old in self.found and has_lost_log(self._places[old], SYNCER in self.found[old]):
            why = f"the syncer's disk ({old}) no longer has the run's log"
            return Placement(chosen or (old if old in named else self._best_host(file)), why)
        if chosen not in ("", old):
            raise SettingsError(
                f"the run's log is on {old}, so the syncer can't move: restore [syncer] on"
            )
        return Placement(old)

    def named_in(self, file: SitesFile) -> list[str]:
        """A file's places, with the machines on which they would have a syncer."""
        places = [table.on for table in (file.syncer, *file.sites) if table.on]
        return [*dict.fromkeys([*places, *(self._places[on].syncer_on for on in places)])]

    def _best_host(self, file: SitesFile) -> str:
        """Of the places that suit the syncer, the first one that the most sites can reach."""
        hosts = [self._places[site.on].syncer_on for site in hosts_for_syncer(file, self._places)]
        hosts = [on for on in dict.fromkeys(hosts) if on in self.found] or hosts
        with_ssh = [on for on in hosts if on in self.found and self._places[on].takes_tunnels]
        if file.launch.at or len(with_ssh) < 2:
            return hosts[0]
        sites = [self._places[on] for on in {site.on for site in file.sites} if on in self.found]
        num_reached: dict[str, int] = {}
        for on in with_ssh:
            num_reached[on] = sum(in_parallel(self._places[on].is_reached_by, sites))
            if num_reached[on] == len(sites):
                break
        return max(num_reached, key=num_reached.__getitem__)

    # ------------------------------------------------------------ what is left off

    def give_up_silent(self, file: SitesFile) -> None:
        """From now on, no command fails because a place that this file lacks doesn't answer."""
        named = self.named_in(file)
        gone = [(name, on) for name, on in self.recorded if on in self.silent and on not in named]
        self._save_left_off([*self.left_off, *(LeftOff(name, on) for name, on in gone)])

    def record(self, wanted: Collection[tuple[str, str]]) -> list[tuple[str, str]]:
        """Make these the run's parts. Returns the earlier ones that don't answer."""
        places = dict(wanted)
        dropped = [
            (name, on)
            for name, on in self.recorded
            if (name, on) not in wanted
            and not (on in self.silent and self.own_part(name, places.get(name, "")))  # has moved
        ]
        older = [part for part in self.left_off if (part.name, part.on) not in (*wanted, *dropped)]
        left_off = [*older, *(LeftOff(name, on) for name, on in dropped)]
        self._save_left_off([self._where_it_is(part, wanted) for part in left_off])
        self.recorded = list(wanted)
        write_whole(self._folder.places, json.dumps(self.recorded))
        return [(name, on) for name, on in dropped if on in self.silent]

    def _where_it_is(self, part: LeftOff, wanted: Collection[tuple[str, str]]) -> LeftOff:
        """Its machine may have come back at another address."""
        if part.on in self.silent and not part.is_removed:
            for on in self.found:
                if self.own_part(part.name, on) and (part.name, on) not in wanted:
                    return LeftOff(part.name, on)
        return part

    def _save_left_off(self, parts: list[LeftOff]) -> None:
        self.left_off = list(dict.fromkeys(parts))
        if parts or self._folder.left_off.exists():
            write_whole(self._folder.left_off, msgspec.json.encode(self.left_off).decode())

    def unremoved(self) -> list[LeftOff]:
        """The parts that were left off, and may still be at their places."""
        parts = (part for part in self.left_off if not part.is_removed)
        return [part for part in parts if (part.name, part.on) not in self.recorded]

    def remove(self, part: LeftOff, output: OutputFolder | None) -> list[str]:
        """Stop a part that was left off, fetch its files into `output`, and remove it. Returns
        where files are left. Raises EngineError.
        """
        engine, sentences = self._places[part.on], []
        state = self.own_part(part.name, part.on)
        if state is not None:
            engine.stop(part.name)
            successor = self.own_part(part.name, dict(self.recorded).get(part.name, ""))
            if successor is None or successor.stamp != state.stamp:  # they may share a folder
                nodes = nodes_of(engine, part.name) if output and part.name != SYNCER else None
                if output and nodes:
                    output.fetch([nodes])
                sentences = remove_part(engine, part.name, nodes)
        others = [other for other in self.left_off if other != part]
        self._save_left_off([*others, LeftOff(part.name, part.on, is_removed=True)])
        return sentences


def _name_for(place: str) -> str:
    """A site is named after its machine, cluster or cloud: "box" for ssh://me@box.lab.org:22."""
    kind, _, target = place.partition("://")
    first_login = target.partition("/")[0].partition(",")[0]
    host = first_login.rpartition("@")[2].partition(":")[0]
    if not host[:1].isdigit():  # an IP address stays whole
        host = host.partition(".")[0]
    return "-".join(re.findall(r"[A-Za-z0-9]+", host[:30])) or kind
