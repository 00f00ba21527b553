"""Brings the run's folder on this machine up to date, from the copies on the run's machines.

So a colleague or a second laptop can use every command, and the first laptop learns what they have
changed. `config/run_copy.py` describes the copies. The newest one wins, by two numbers in it: the
*generation*, which rises when a run is rescued from a site's copy of the model, and the revision.

A machine could have written anything into its copy. So the run's store has to be named by the user,
and the places that a copy lists are *unconfirmed*: nothing contacts them until the user names them.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from pathlib import Path
from shlex import quote
from typing import NamedTuple

from atoll.common.protocol.invite import INVITE, invite_in
from atoll.common.store import StoreError
from atoll.common.store.disk import write_whole
from atoll.common.store.log.identity import RUN_ID
from atoll.common.store.places import is_bucket, store_at
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_copy import RunCopy
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.earlier_model import fetched_from
from atoll.launcher.engines.calls import EngineError, printable
from atoll.launcher.placement import left_off_in, recorded_places
from atoll.launcher.places import Places, in_parallel


class FoundCopy(NamedTuple):
    """A copy, with the part in whose folder it was found, and that part's place."""

    copy: RunCopy
    name: str
    place: str


def catch_up(
    run: str,
    folder: RunFolder,
    named_places: Collection[str],
    store: str,
    say: Callable[[str], None],
) -> None:
    """Create or update the run's folder, if a named or a recorded place has a newer copy.

    `store` is the run's bucket or shared folder, if the user has named one. Raises SettingsError.
    """
    trusted = {HERE, *named_places, *(_places_in(folder) - folder.unconfirmed_places)}
    if folder.unconfirmed_places & trusted:
        _save_unconfirmed(folder, trusted)
        folder.save_ssh_options()
    found = _copies_of_this_run(run, folder, trusted - _cleared_places(folder) | {*named_places})
    if not found:
        return
    newest = max(found, key=lambda each: (each.copy.version, bool(each.copy.files)))
    own_version = len(folder.run_ids), folder.revision
    generation = max(own_version, newest.copy.version)[0]
    outdated = {e.place for e in found if e.name == SYNCER and len(e.copy.run_ids) < generation}
    for place in sorted(outdated):
        say(f"{place} still has the run from before a rescue. The newer run is used")
    # A machine may be left over from a run whose model `atoll down` has fetched on this one.
    was_taken_down = not folder.run_ids and fetched_from(newest.copy.run_ids[-1:])
    if newest.copy.version <= own_version or was_taken_down:
        return
    if not newest.copy.files:
        option = f"--site {quote(printable(newest.copy.syncer_place))}"
        if outdated or 0 < own_version[0] < generation:
            raise SettingsError(
                f"the run went on with another syncer. If it is yours, add {option}"
            )
        say(f"the run's syncer wasn't found. If that machine is yours, add {option}")
        return
    _check(run, folder, newest, store)
    with folder.locked():
        newest.copy.write_to(folder)
        _use_own_address(folder, newest, trusted)
        _save_unconfirmed(folder, trusted)
        folder.save_ssh_options()
        folder.hide_from_git()
    say(f"{'updated' if own_version[0] else 'found'} run {run!r} from {newest.place}")
    if options := _options_for_unconfirmed(folder):
        say(f"it also uses places that aren't contacted unless you add them: {options}")


def why_deleted(run: str, folder: RunFolder) -> str:
    """A sentence if the run has vanished from its bucket, but not through this machine's `down`."""
    was_there = folder.syncer_ran_flag.exists() and not folder.fetched_flag.exists()
    with suppress(StoreError):
        if was_there and is_bucket(folder.store) and store_at(folder.store).get(RUN_ID) is None:
            return (
                f"{folder.store} no longer has the run. If `atoll down` on another machine has "
                f"fetched it, clear what is left with `atoll down {run} --discard`. Otherwise "
                f"`atoll down {run}` downloads a site's copy of the model"
            )
    return ""


def refuse_unconfirmed_places(folder: RunFolder) -> None:
    """Raise SettingsError if the run has parts at places that the user hasn't named."""
    if options := _options_for_unconfirmed(folder):
        raise SettingsError(
            "the run also uses other places. If these are yours, add them to this command: "
            + options
        )


def _options_for_unconfirmed(folder: RunFolder) -> str:
    places = dict.fromkeys(part.place for part in recorded_places(folder))
    unconfirmed = [place for place in places if place in folder.unconfirmed_places]
    return printable(" ".join(f"--site {quote(place)}" for place in unconfirmed))


def _places_in(folder: RunFolder) -> set[str]:
    """All places that the run's folder mentions."""
    return {part.place for part in recorded_places(folder)} | {e.on for e in left_off_in(folder)}


def _cleared_places(folder: RunFolder) -> set[str]:
    """The places that are no longer in the run. They may be gone, and would take long to ask."""
    return _places_in(folder) - {part.place for part in recorded_places(folder)}


def _save_unconfirmed(folder: RunFolder, trusted: set[str]) -> None:
    write_whole(folder.unconfirmed_file, json.dumps(sorted(_places_in(folder) - trusted)))


def _copies_of_this_run(run: str, folder: RunFolder, places: Iterable[str]) -> list[FoundCopy]:
    """The copies at these places, without those of another run that only has the same name."""
    with closing(Places(run, folder)) as engines:

        def copies_at(place: str) -> list[FoundCopy]:
            with suppress(EngineError):  # the command itself reports a place that doesn't answer
                copies = engines[place].read_run_copies()
                return [FoundCopy(copy, name, place) for name, copy in copies.items()]
            return []

        found = [each for there in in_parallel(copies_at, sorted(places)) for each in there]
    # All generations of a run begin with the same ID.
    first_ids = {*folder.run_ids[:1]} or {each.copy.run_ids[0] for each in found}
    if len(first_ids) > 1:
        where = ", ".join(dict.fromkeys(each.place for each in found))
        raise SettingsError(f"{where} have different runs named {run!r}: name only one's places")
    ours = [each for each in found if each.copy.run_ids[0] in first_ids]
    return [each for each in ours if not _is_forged(each.copy, folder)]


def _is_forged(copy: RunCopy, folder: RunFolder) -> bool:
    """Whether a copy would replace the folder's keys, although its maker didn't have them."""
    if not folder.secret.exists() or len(copy.run_ids) < len(folder.run_ids):
        return False
    if len(copy.run_ids) > len(folder.run_ids):
        return folder.proof not in copy.earlier_proofs
    return bool(copy.files) and copy.files.get("keys/secret") != folder.secret.read_text()


def _check(run: str, folder: RunFolder, found: FoundCopy, named_store: str) -> None:
    """Raise unless a copy with the run's keys may replace what the folder has."""
    copy = found.copy
    invite = invite_in(copy.files.get(INVITE, "").encode(), Path(found.place))
    if (invite.run, invite.run_id) != (run, copy.run_ids[-1]):
        raise SettingsError(f"{found.place} has false records of the run: don't trust that machine")
    if invite.store not in ("", named_store, folder.store):
        option = f"--at {quote(printable(invite.store.rpartition('/')[0]))}"
        raise SettingsError(
            f"the run is in a store. If that is yours, add it to this command: {option}"
        )


def _use_own_address(folder: RunFolder, found: FoundCopy, trusted: set[str]) -> None:
    """Record the machine with the copy under the user's name for it, such as an SSH alias."""
    recorded = recorded_places(folder)
    theirs = dict(recorded).get(found.name)
    # Machines that share a home folder see each other's copies, so both names may be the run's.
    if theirs not in trusted and found.place not in _places_in(folder):
        renamed = [(name, found.place if place == theirs else place) for name, place in recorded]
        write_whole(folder.places_file, json.dumps(renamed))
