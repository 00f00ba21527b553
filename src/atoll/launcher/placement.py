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
from collections.abc import Collection, Iterable, Sequence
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


class PartAt(NamedTuple):
    """Identifies a part at a place. After a move, one name may be found at two places."""

    name: str
    place: str


class LeftOff(msgspec.Struct, frozen=True):
    """A part whose place the user no longer names. Stored in the run's folder."""

    name: str
    on: str
    """The place."""
    is_removed: bool = False
    """Whether the part has been stopped and removed from its place."""


class Placement(NamedTuple):
    """The place chosen for the syncer."""

    place: str
    why_lost: str = ""
    """Why the run's log is unavailable, so that the run needs a rescue; empty if it is fine."""


def recorded_places(folder: RunFolder) -> list[PartAt]:
    """The parts that `atoll up` may have started, as the run's folder records them."""
    if not folder.places_file.exists():
        return []
    pairs = json.loads(folder.places_file.read_text(encoding="utf-8"))
    return [PartAt(name, place) for name, place in pairs]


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
        self._places = places
        """Each place's *engine*: the object that accesses it."""
        self._folder = folder
        self.recorded = recorded_places(folder)
        """The run's parts as of the previous `atoll up`, until `save_parts` replaces them."""
        self.left_off = left_off_in(folder)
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
        places = list(self.found)
        self.found = {}
        self.poll_once(places)

    def own_part(self, name: str, place: str) -> PartState | None:
        """A part's state at a place, if the part was found there and belongs to this run."""
        state = self.found.get(place, {}).get(name)
        if state is None:
            return None
        run_id = state.stamp.partition("-")[0]  # a stamp is "RUN_ID-HASH_OF_CONFIGURATION"
        return state if run_id in self._folder.run_ids else None

    def _has_moved(self, name: str, old: str, new: str) -> bool:
        """Whether the part `name` is now at `new`: the machine or its disk has a new address."""
        self.poll_once([new])
        at_new = self.own_part(name, new)
        if at_new is None:
            return False
        self.poll_once([old])
        at_old = self.own_part(name, old)
        # Two machines that share a home directory both see the part. If it only runs at the old
        # one, it hasn't moved.
        return at_new.is_active or at_old is None or not at_old.is_active

    # ------------------------------------------------------------ names

    def names_for(self, sites: Sequence[tuple[str, str]]) -> list[str]:
        """Choose a name for each site on a command line, given as its place and its own arguments.

        A site that the run already knows keeps its name, so that it keeps its files and its invite.
        """
        unclaimed = self._earlier_site_places()
        taken = {SYNCER, *unclaimed}
        last_args = self._last_args()

        def has_same_place_and_args(name: str, place: str, args: str) -> bool:
            return unclaimed[name] == place and last_args.get(name) == args

        def has_same_place(name: str, place: str, _args: str) -> bool:
            return unclaimed[name] == place

        def has_new_address(name: str, place: str, _args: str) -> bool:
            return self._is_new(place) and self._has_moved(name, unclaimed[name], place)

        # All sites try the best match first, so that a worse match can't take a site's name.
        names: dict[int, str] = {}  # by position in `sites`
        for matches in (has_same_place_and_args, has_same_place, has_new_address):
            for position, (place, args) in enumerate(sites):
                if position not in names:
                    found = next((name for name in unclaimed if matches(name, place, args)), None)
                    if found is not None:
                        names[position] = found
                        del unclaimed[found]
        for position, (place, _) in enumerate(sites):
            if position not in names:
                names[position] = _free_name(place, taken)
                taken.add(names[position])
        return [names[position] for position in range(len(sites))]

    def _earlier_site_places(self) -> dict[str, str]:
        """The most recent place of each site that the run has ever had, by the site's name."""
        left_off = [PartAt(part.name, part.on) for part in reversed(self.left_off)]
        places: dict[str, str] = {}
        for name, place in (*self.recorded, *left_off):
            if name != SYNCER:
                places.setdefault(name, place)
        return places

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
        named = self.named_in(file)
        chosen = file.syncer.on  # empty if the user leaves the choice to Atoll
        has_store = bool(file.launch.at)
        if has_store:  # the log is in a bucket or shared folder, so the syncer can run anywhere
            previous = dict(self.recorded).get(SYNCER, "")
            return Placement(self._free_choice(file, previous))
        log_place = self._place_of_log(named)
        if log_place is None:
            return Placement(chosen or self._best_host(file))
        why_lost = self._why_log_is_lost(log_place, named)
        if why_lost:  # nothing ties the syncer to that place any more
            return Placement(self._free_choice(file, log_place), why_lost)
        if chosen not in ("", log_place):
            raise SettingsError(
                f"the run's log is on {log_place}, so the syncer can't move: restore [syncer] on"
            )
        return Placement(log_place)

    def _free_choice(self, file: SitesFile, previous: str) -> str:
        """The place for a syncer that may run anywhere: the user's choice, or else its previous
        place if that is still named, or else the best one.
        """
        if file.syncer.on:
            return file.syncer.on
        return previous if previous in self.named_in(file) else self._best_host(file)

    def _place_of_log(self, named: list[str]) -> str | None:
        """The place whose disk should have the run's log; None if no syncer can have begun one."""
        folder = self._folder
        previous = dict(self.recorded).get(SYNCER)
        if not previous and folder.resolved.exists() and has_begun(folder.blobs()):
            previous = HERE  # the syncer was started manually
        if not previous:
            return None
        if previous in named:
            return previous
        if not (folder.syncer_ran_flag.exists() or previous in self.found):
            return None  # the syncer has never answered, and its machine is gone
        # The user may have named the same machine with a new address.
        new_addresses = (place for place in named if self._has_moved(SYNCER, previous, place))
        return next(new_addresses, previous)

    def _why_log_is_lost(self, place: str, named: list[str]) -> str:
        """Why the run's log at `place` is lost; empty if it isn't, as far as we know."""
        if place in self.unreachable and place not in named:
            return f"the syncer's machine, {place}, doesn't answer"
        if place in self.found and has_lost_log(self._places[place], SYNCER in self.found[place]):
            return f"the syncer's disk ({place}) no longer has the run's log"
        return ""

    def named_in(self, file: SitesFile) -> list[str]:
        """The places in a run file, and for each the place where a syncer beside it would run."""
        places = [table.on for table in (file.syncer, *file.sites) if table.on]
        return [*dict.fromkeys([*places, *(self._places[place].syncer_on for place in places)])]

    def _best_host(self, file: SitesFile) -> str:
        """The best place for a new syncer. Of SSH machines, the first that most sites reach."""
        candidates = syncer_candidates(file, self._places)
        hosts = [self._places[site.on].syncer_on for site in candidates]
        answering = [place for place in dict.fromkeys(hosts) if place in self.found]
        if not answering:  # the caller will report this place's error
            return hosts[0]
        with_ssh = [place for place in answering if self._places[place].takes_tunnels]
        if file.launch.at or len(with_ssh) < 2:  # no site connects to it, or there is no choice
            return answering[0]
        site_places = {site.on for site in file.sites}
        sites = [self._places[place] for place in site_places if place in self.found]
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

    def save_parts(self, parts: Collection[PartAt]) -> list[PartAt]:
        """Save `parts` as the run's parts, and any other recorded parts as left off.

        Returns the newly left-off parts whose places didn't answer.
        """
        new_places = dict(parts)

        def has_new_address(part: PartAt) -> bool:
            """Whether the part's machine is still in the run, so there is nothing to clean up."""
            at_new_place = self.own_part(part.name, new_places.get(part.name, ""))
            return part.place in self.unreachable and at_new_place is not None

        dropped = [
            part for part in self.recorded if part not in parts and not has_new_address(part)
        ]
        # A left-off part that is back in the run loses its entry. One dropped again gets a new one.
        older = [part for part in self.left_off if (part.name, part.on) not in (*parts, *dropped)]
        left_off = [*older, *(LeftOff(name, place) for name, place in dropped)]
        self._save_left_off([self._at_current_place(part, parts) for part in left_off])
        self.recorded = list(parts)
        write_whole(self._folder.places_file, json.dumps(self.recorded))
        return [part for part in dropped if part.place in self.unreachable]

    def _at_current_place(self, part: LeftOff, parts: Collection[PartAt]) -> LeftOff:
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
        engine = self._places[part.on]
        sentences = []
        state = self.own_part(part.name, part.on)
        if state is not None:
            engine.stop(part.name)
            successor = self.own_part(part.name, dict(self.recorded).get(part.name, ""))
            # If the part's new place shows the same files, the two places share a disk. Removing
            # the old part would then delete the files of its successor.
            shares_folder = successor is not None and successor.stamp == state.stamp
            if not shares_folder:
                nodes = nodes_of(engine, part.name) if output and part.name != SYNCER else None
                if output and nodes:
                    output.fetch([nodes])
                sentences = remove_part(engine, part.name, nodes)
        others = [other for other in self.left_off if other != part]
        self._save_left_off([*others, LeftOff(part.name, part.on, is_removed=True)])
        return sentences


def _free_name(place: str, taken: Collection[str]) -> str:
    """A name for a new site at `place` that isn't taken: box, box-2, and so on."""
    stem = _name_for_place(place)
    names = (stem if number == 1 else f"{stem}-{number}" for number in count(1))
    return next(name for name in names if name not in taken)


def _name_for_place(place: str) -> str:
    """Name a site after its machine, cluster or cloud: "box" for ssh://me@box.lab.org:22."""
    kind, _, target = place.partition("://")
    first_login = target.partition("/")[0].partition(",")[0]
    host = first_login.rpartition("@")[2].partition(":")[0]
    if not host[:1].isdigit():  # an IP address stays whole
        host = host.partition(".")[0]
    return "-".join(re.findall(r"[A-Za-z0-9]+", host[:30])) or kind
