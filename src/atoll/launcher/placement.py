"""Decides where a run's parts go when the user repeats `atoll up` with other machines.

A *part* is the syncer or a site, and its *place* (`on` in the run file) is a machine or cluster,
such as "ssh://me@box". The command names the places that the user has now. A place that the run
used before, but that the command no longer names, is *left off*. `PlaceSurvey` polls all these
places, and draws these conclusions:

    a place that    and                    so
    is named        doesn't answer         nothing is given up: the name may have a typo
    is new          has a left-off part    it is the same machine, at a new address
    is left off     answers                its site is removed, and its files are fetched
    is left off     doesn't answer         it is gone, and nothing waits for it

The syncer moves if its place is left off, unless that place answers and has the only copy of the
run's *log* (the syncer's state, including the model).

For example, a run has the syncer and site a on machine A, and site b on B. The user repeats
`atoll up` with B and C. If A answers, site a is removed, but the syncer stays on A. If A doesn't
answer, the syncer moves to B or C, and without a bucket the run needs a rescue (`rescue.py`).

The run's folder remembers the left-off parts. Their names aren't reused for other places, and if
such a place answers again, the next `atoll up` or `atoll down` cleans it up.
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
from atoll.launcher.parts import Places, in_parallel, syncer_candidates


class LeftOff(msgspec.Struct, frozen=True):
    """A part whose place the user no longer names. Stored in the run's folder."""

    name: str
    on: str
    is_removed: bool = False
    """Whether the part has been stopped and removed from its place."""


class Placement(NamedTuple):
    """The place chosen for the syncer."""

    place: str
    why_lost: str = ""
    """Why the run's log is unavailable, so that the run needs a rescue; empty if it is fine."""


def recorded_places(folder: RunFolder) -> list[tuple[str, str]]:
    """The name and the place of each part that `atoll up` may have started."""
    if not folder.places_file.exists():
        return []
    return [
        (name, place) for name, place in json.loads(folder.places_file.read_text(encoding="utf-8"))
    ]


def left_off_in(folder: RunFolder) -> list[LeftOff]:
    """The left-off parts that the run's folder remembers."""
    if not folder.left_off_file.exists():
        return []
    return msgspec.json.decode(folder.left_off_file.read_bytes(), type=list[LeftOff])


def has_lost_log(engine: Engine, has_syncer_part: bool) -> bool:
    """Whether the syncer has run before, but the disk at the engine's place lacks the run's log.

    `has_syncer_part` says whether the place still knows the syncer. It decides if the engine can't
    list files.
    """
    folder = engine.folder
    if not folder.syncer_ran_flag.exists():
        return False
    if engine.on == HERE:
        return not has_begun(folder.blobs())
    nodes = engine.files(SYNCER)
    if not nodes:  # this engine can't list the syncer's files
        return not has_syncer_part
    return not nodes[0].has_files_in(syncers_store(engine.run, folder.run_id) / LOG)


class PlaceSurvey:
    """Polls places for a run's parts, and compares the answers with the run's records.

    Each place is polled only once, unless `refresh_found` is called.
    """

    def __init__(self, places: Places, folder: RunFolder) -> None:
        self._places, self._folder = places, folder
        self.recorded, self.left_off = recorded_places(folder), left_off_in(folder)
        self.found: dict[str, dict[str, PartState]] = {}
        """For each place that has answered, the state of each part there, by name."""
        self.unreachable: dict[str, EngineError] = {}
        """The error of each place that didn't answer."""

    def poll_once(self, places: Iterable[str]) -> None:
        """Poll those of these places that haven't been polled yet.

        This is done in parallel, because a machine that is gone takes seconds to time out.
        """

        def poll_one(place: str) -> None:
            try:
                self.found[place] = self._places[place].states()
            except EngineError as error:
                self.unreachable[place] = error

        in_parallel(
            poll_one,
            [
                place
                for place in dict.fromkeys(places)
                if place not in self.found | self.unreachable
            ],
        )

    def poll_named_and_earlier(self, file: SitesFile) -> None:
        """Poll the run file's places, and those where the run may still have parts."""
        earlier = [part.on for part in self.left_off if not part.is_removed]
        self.poll_once([*self.named_in(file), *(place for _, place in self.recorded), *earlier])

    def refresh_found(self) -> None:
        """Poll the places that have answered once more, after their parts have changed."""
        places, self.found = list(self.found), {}
        self.poll_once(places)

    def own_part(self, name: str, place: str) -> PartState | None:
        """A part's state at a place, if the part was found there and belongs to this run."""
        state = self.found.get(place, {}).get(name)
        is_own = state is not None and state.stamp.partition("-")[0] in self._folder.run_ids
        return state if is_own else None

    def _has_moved(self, name: str, old: str, new: str) -> bool:
        """Whether the part `name` is now at `new`: the machine or its disk has a new address."""
        self.poll_once([new])
        now = self.own_part(name, new)
        if now is None:
            return False
        self.poll_once([old])
        before = self.own_part(name, old)
        return now.is_active or before is None or not before.is_active

    # ------------------------------------------------------------ names

    def names_for(self, sites: Sequence[tuple[str, str]]) -> list[str]:
        """Choose a name for each site on a command line, given as its place and its own arguments.

        A site that the run already knows keeps its name, so that it keeps its files and its invite.
        """
        earlier = [*self.recorded, *((part.name, part.on) for part in reversed(self.left_off))]
        unclaimed: dict[str, str] = {}
        for name, place in earlier:
            if name != SYNCER:
                unclaimed.setdefault(name, place)
        taken, last_args = {SYNCER, *unclaimed}, self._last_args()
        # In this order, a site inherits the name of an earlier site with the same place and
        # arguments, with the same place, or on the same machine at another address.
        rules: list[Callable[[str, str, str], bool]] = [
            lambda name, place, args: unclaimed[name] == place and last_args.get(name) == args,
            lambda name, place, _: unclaimed[name] == place,
            lambda name, place, _: (
                self._is_new(place) and self._has_moved(name, unclaimed[name], place)
            ),
        ]
        names: dict[int, str] = {}
        for fits in rules:
            for number, (place, args) in enumerate(sites):
                if number not in names:
                    found = next((name for name in unclaimed if fits(name, place, args)), None)
                    if found is not None:
                        names[number] = found
                        del unclaimed[found]
        # The others are named after their places: box, box-2, and so on.
        for number, (place, _) in enumerate(sites):
            if number not in names:
                numbered = (
                    _name_for_place(place) + (f"-{nth}" if nth > 1 else "") for nth in count(1)
                )
                names[number] = next(name for name in numbered if name not in taken)
                taken.add(names[number])
        return [names[number] for number in range(len(sites))]

    def _is_new(self, place: str) -> bool:
        return all(place != known for _, known in self.recorded)

    def _last_args(self) -> dict[str, str]:
        """Each site's own arguments in the last run file. They distinguish sites at one place."""
        if not (self._folder.invite.exists() and self._folder.run_file.exists()):
            return {}
        try:
            tables = tomllib.loads(self._folder.run_file.read_text(encoding="utf-8"))["site"]
            return {table["name"]: table.get("args", "") for table in tables}
        except (tomllib.TOMLDecodeError, KeyError, TypeError):  # the user may have edited it
            return {}

    # ------------------------------------------------------------ the syncer

    def place_syncer(self, file: SitesFile) -> Placement:
        """Choose the syncer's place, and find out whether the run's log is lost.

        Call `poll_named_and_earlier` first. Raises SettingsError if the run file would move the
        syncer away from the log.
        """
        old, chosen = dict(self.recorded).get(SYNCER, ""), file.syncer.on
        named = self.named_in(file)
        if file.launch.at:  # the log is in a store, so the syncer can run anywhere
            return Placement(chosen or (old if old in named else self._best_host(file)))
        folder = self._folder
        if not old and folder.resolved.exists() and has_begun(folder.blobs()):
            old = HERE  # the syncer was started manually
        may_have_log = old and (folder.syncer_ran_flag.exists() or old in (*named, *self.found))
        if not may_have_log:
            return Placement(chosen or self._best_host(file))
        if old not in named:  # the same machine may be named with a new address
            moved = (place for place in named if self._has_moved(SYNCER, old, place))
            old = next(moved, old)
        if old in self.unreachable and old not in named:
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
        """The places in a run file, and for each the place where a syncer beside it would run."""
        places = [table.on for table in (file.syncer, *file.sites) if table.on]
        return [*dict.fromkeys([*places, *(self._places[place].syncer_on for place in places)])]

    def _best_host(self, file: SitesFile) -> str:
        """The best place for a new syncer. Of SSH machines, the first that most sites reach."""
        hosts = [self._places[site.on].syncer_on for site in syncer_candidates(file, self._places)]
        hosts = [place for place in dict.fromkeys(hosts) if place in self.found] or hosts
        with_ssh = [
            place for place in hosts if place in self.found and self._places[place].takes_tunnels
        ]
        if file.launch.at or len(with_ssh) < 2:
            return hosts[0]
        sites = [
            self._places[place] for place in {site.on for site in file.sites} if place in self.found
        ]
        num_reached: dict[str, int] = {}
        for place in with_ssh:
            num_reached[place] = sum(in_parallel(self._places[place].is_reached_by, sites))
            if num_reached[place] == len(sites):
                break
        return max(num_reached, key=num_reached.__getitem__)

    # ------------------------------------------------------------ what is left off

    def record_gone_as_left_off(self, file: SitesFile) -> None:
        """Record as left off the parts whose places didn't answer and aren't in `file`.

        From then on, no command fails because these places don't answer.
        """
        named = self.named_in(file)
        gone = [
            (name, place)
            for name, place in self.recorded
            if place in self.unreachable and place not in named
        ]
        self._save_left_off([*self.left_off, *(LeftOff(name, place) for name, place in gone)])

    def save_parts(self, parts: Collection[tuple[str, str]]) -> list[tuple[str, str]]:
        """Save `parts` (names and places) as the run's parts, and the previous others as left off.

        Returns the newly left-off parts whose places didn't answer.
        """
        new_places = dict(parts)

        def has_new_address(name: str, place: str) -> bool:
            return (
                place in self.unreachable
                and self.own_part(name, new_places.get(name, "")) is not None
            )

        dropped = [
            (name, place)
            for name, place in self.recorded
            if (name, place) not in parts and not has_new_address(name, place)
        ]
        older = [part for part in self.left_off if (part.name, part.on) not in (*parts, *dropped)]
        left_off = [*older, *(LeftOff(name, place) for name, place in dropped)]
        self._save_left_off([self._at_current_place(part, parts) for part in left_off])
        self.recorded = list(parts)
        write_whole(self._folder.places_file, json.dumps(self.recorded))
        return [(name, place) for name, place in dropped if place in self.unreachable]

    def _at_current_place(self, part: LeftOff, parts: Collection[tuple[str, str]]) -> LeftOff:
        """Update a left-off part's place, if its machine has come back at another address."""
        if part.on in self.unreachable and not part.is_removed:
            for place in self.found:
                if self.own_part(part.name, place) and (part.name, place) not in parts:
                    return LeftOff(part.name, place)
        return part

    def _save_left_off(self, parts: list[LeftOff]) -> None:
        self.left_off = list(dict.fromkeys(parts))
        if parts or self._folder.left_off_file.exists():
            write_whole(self._folder.left_off_file, msgspec.json.encode(self.left_off).decode())

    def unremoved(self) -> list[LeftOff]:
        """The parts that were left off, and may still be at their places."""
        parts = (part for part in self.left_off if not part.is_removed)
        return [part for part in parts if (part.name, part.on) not in self.recorded]

    def remove(self, part: LeftOff, output: OutputFolder | None) -> list[str]:
        """Stop a left-off part, fetch its files into `output` unless that is None, and remove it.

        Returns a sentence for each folder in which files remain. Raises EngineError.
        """
        engine, sentences = self._places[part.on], []
        state = self.own_part(part.name, part.on)
        if state is not None:
            engine.stop(part.name)
            successor = self.own_part(part.name, dict(self.recorded).get(part.name, ""))
            # If the part's new place shows the same files, the two places share a disk.
            shares_folder = successor is not None and successor.stamp == state.stamp
            if not shares_folder:
                nodes = nodes_of(engine, part.name) if output and part.name != SYNCER else None
                if output and nodes:
                    output.fetch([nodes])
                sentences = remove_part(engine, part.name, nodes)
        others = [other for other in self.left_off if other != part]
        self._save_left_off([*others, LeftOff(part.name, part.on, is_removed=True)])
        return sentences


def _name_for_place(place: str) -> str:
    """Name a site after its machine, cluster or cloud: "box" for ssh://me@box.lab.org:22."""
    kind, _, target = place.partition("://")
    first_login = target.partition("/")[0].partition(",")[0]
    host = first_login.rpartition("@")[2].partition(":")[0]
    if not host[:1].isdigit():  # an IP address stays whole
        host = host.partition(".")[0]
    return "-".join(re.findall(r"[A-Za-z0-9]+", host[:30])) or kind
