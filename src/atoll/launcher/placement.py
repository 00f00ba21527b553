"""Finds out where a run's parts are, and keeps track of those that the user has left behind.

A *part* is the syncer or a site, and its *place* (`on` in the run file) is a machine or cluster,
such as "ssh://me@box". The command names the places that the user has now. A place that the run
used before, but that the command no longer names, is *left off*. `PlaceSurvey` polls all these
places, and draws these conclusions:

    a place that    and                    so
    is named        doesn't answer         nothing is given up: the name may have a typo
    is new          has a left-off part    it is the same machine, at a new address
    is left off     answers                its site is removed, and its files are fetched
    is left off     doesn't answer         it is gone, and nothing waits for it

The run's folder remembers the left-off parts. Their names aren't reused for other places, and if
such a place answers again, the next `atoll up` or `atoll down` cleans it up.

`atoll up` uses a survey in this order:

1. `poll_named_and_earlier` polls the places.
2. `syncer_place.py` places the syncer. It asks `has_moved`, as `site_names.py` does to name sites.
3. `save_parts` records the new places, and which parts are now left off.
4. `remove` cleans up those of the `unremoved` parts whose places answer.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from atoll.launcher.config.launch_record import LeftOff, PartAt
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER, SitesFile
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import PartState
from atoll.launcher.outputs import OutputFolder, nodes_of, remove_part
from atoll.launcher.places import Places, in_parallel


class PlaceSurvey:
    """Polls places for a run's parts, and compares the answers with the run's records.

    Each place is polled only once, unless `refresh_answers` is called.
    """

    def __init__(self, engines: Places, folder: RunFolder) -> None:
        self.engines = engines
        """Each place's *engine*: the object that accesses it."""
        self.folder = folder
        """The run's folder on this machine."""
        self.recorded = list(folder.record.parts)
        """The run's parts as of the previous `atoll up`, until `save_parts` replaces them."""
        self.left_off = list(folder.record.left_off)
        """The parts that the run no longer has, oldest entry first, including removed ones."""
        self.answered: dict[str, dict[str, PartState]] = {}
        """For each place that has answered, the state of each part there, by name."""
        self.unreachable: dict[str, EngineError] = {}
        """The error of each place that didn't answer."""

    def poll_once(self, places: Iterable[str]) -> None:
        """Poll those of these places that haven't been polled yet.

        This is done in parallel, because a machine that is gone takes seconds to time out.
        """

        def poll_one(place: str) -> None:
            try:
                self.answered[place] = self.engines[place].states()
            except EngineError as error:
                self.unreachable[place] = error

        polled = self.answered | self.unreachable
        in_parallel(poll_one, [place for place in dict.fromkeys(places) if place not in polled])

    def poll_named_and_earlier(self, file: SitesFile) -> None:
        """Poll the run file's places, and those where the run may still have parts.

        A place that fails gets a second try, because the run may be changed to do without it.
        """
        earlier = [part.on for part in self.left_off if not part.is_removed]
        self.poll_once([*self.named_in(file), *(place for _, place in self.recorded), *earlier])
        failed, self.unreachable = self.unreachable, {}
        self.poll_once(failed)

    def add_answers(self, found: dict[str, dict[str, PartState]]) -> None:
        """Take over the parts' states at further places, which were polled elsewhere."""
        self.answered = found | self.answered

    def refresh_answers(self) -> None:
        """Poll the places that have answered once more, after their parts have changed."""
        places = list(self.answered)
        self.answered = {}
        self.poll_once(places)

    def own_part(self, name: str, place: str) -> PartState | None:
        """A part's state at a place, if the part was found there and belongs to this run."""
        state = self.answered.get(place, {}).get(name)
        if state is None:
            return None
        run_id = state.stamp.partition("-")[0]  # a stamp is "RUN_ID-HASH_OF_CONFIGURATION"
        return state if run_id in self.folder.run_ids else None

    def has_moved(self, name: str, old: str, new: str) -> bool:
        """Whether the part `name` is now at `new`: the machine or its disk has a new address.

        Unlike `save_parts`, this doesn't require `old` to be silent: both addresses may work.
        """
        self.poll_once([new])
        at_new = self.own_part(name, new)
        if at_new is None:
            return False
        self.poll_once([old])
        at_old = self.own_part(name, old)
        # Two machines that share a home directory both see the part. If it only runs at the old
        # one, it hasn't moved.
        return at_new.is_active or at_old is None or not at_old.is_active

    def named_in(self, file: SitesFile) -> list[str]:
        """The places in a run file, and for each the place where a syncer beside it would run."""
        places = file.places
        return [*dict.fromkeys([*places, *(self.engines[place].syncer_on for place in places)])]

    # ------------------------------------------------------------ what is left off

    def record_gone_as_left_off(self, file: SitesFile) -> None:
        """Record as left off the parts whose places didn't answer and aren't in `file`.

        From then on, no command fails because these places don't answer.
        """
        named = self.named_in(file)
        gone = [
            LeftOff(name, place)
            for name, place in self.recorded
            if place in self.unreachable and place not in named
        ]
        self._save_left_off([*self.left_off, *gone])

    def save_parts(self, parts: Collection[PartAt]) -> list[PartAt]:
        """Save `parts` as the run's parts, and any other recorded parts as left off.

        Returns the newly left-off parts whose places didn't answer.
        """
        place_by_name = dict(parts)
        newly_left_off = []
        for old in self.recorded:
            if old in parts:
                continue
            # If the old place is silent and the part is found at its new one, only the machine's
            # address has changed, so there is nothing to clean up.
            at_new_place = self.own_part(old.name, place_by_name.get(old.name, ""))
            is_same_machine = old.place in self.unreachable and at_new_place is not None
            if not is_same_machine:
                newly_left_off.append(old)

        # An entry is outdated if its part is back in the run, or is about to get a new entry.
        outdated = [*parts, *newly_left_off]
        entries = [entry for entry in self.left_off if entry.part_at not in outdated]
        entries += [LeftOff(name, place) for name, place in newly_left_off]
        self._save_left_off([self._with_current_address(entry, parts) for entry in entries])

        self.recorded = list(parts)
        self.folder.update(parts=tuple(parts))
        return [part for part in newly_left_off if part.place in self.unreachable]

    def _with_current_address(self, part: LeftOff, in_use: Collection[PartAt]) -> LeftOff:
        """Update a left-off part's place, if its machine has come back at another address.

        A part of the same name that the run still uses (`in_use`) is no sign of that.
        """
        if part.on in self.unreachable and not part.is_removed:
            for place in self.answered:
                if self.own_part(part.name, place) and PartAt(part.name, place) not in in_use:
                    return LeftOff(part.name, place)
        return part

    def _save_left_off(self, parts: list[LeftOff]) -> None:
        self.left_off = list(dict.fromkeys(parts))
        self.folder.update(left_off=tuple(self.left_off))

    def unremoved(self) -> list[LeftOff]:
        """The parts that were left off, and may still be at their places."""
        parts = (part for part in self.left_off if not part.is_removed)
        return [part for part in parts if part.part_at not in self.recorded]

    def has_earlier_generation(self, place: str) -> bool:
        """Whether a place that the run no longer uses has a syncer that a rescue has replaced.
        Nothing there is deleted, because that syncer has a model of its own.
        """
        syncer = self.own_part(SYNCER, place)
        is_in_use = any(place == used for _, used in self.recorded)
        return bool(syncer and syncer.is_of_other_run([self.folder.run_id]) and not is_in_use)

    def remove(self, part: LeftOff, output: OutputFolder | None) -> list[str]:
        """Stop a left-off part, fetch its files into `output` unless that is None, and remove it.

        Returns a sentence for each folder in which files remain. Raises EngineError.
        """
        engine = self.engines[part.on]
        sentences = []
        is_kept = self.has_earlier_generation(part.on)
        state = self.own_part(part.name, part.on)
        if state is not None:
            engine.stop(part.name)
            new_place = dict(self.recorded).get(part.name, "")
            successor = self.own_part(part.name, new_place)
            # If the part's new place shows the same files, the two places share a disk. Removing
            # the old part would then delete the files of its successor, unless those are discarded.
            shares_folder = successor is not None and successor.stamp == state.stamp
            if shares_folder and output:
                command = self.folder.clearing_command(engine.run, part.on)
                shared = f"{part.name}'s files stay on {part.on}, because {new_place} shows them"
                sentences = [f"{shared}. If those two share no disk, clear it later: {command}"]
            else:
                nodes = nodes_of(engine, part.name) if output and part.name != SYNCER else None
                if output and nodes:
                    output.fetch([nodes])
                sentences = [] if is_kept else remove_part(engine, part.name, nodes)
        if is_kept:
            command = self.folder.clearing_command(engine.run, part.on)
            kept = f"{part.on} keeps the run from before its rescue"
            return [f"{kept}. Once this run is down, clear that: {command}"]
        others = [other for other in self.left_off if other != part]
        self._save_left_off([*others, LeftOff(part.name, part.on, is_removed=True)])
        return sentences
