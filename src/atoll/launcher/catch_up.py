"""Brings the run's folder on this computer up to date, from the copies on the run's machines.

So a colleague or a second laptop can use every command, and the first laptop learns what they have
changed. `config/run_copy.py` describes the copies, and how they prove themselves.

    the copies say                            then
    something that is damaged or unproven     that copy is ignored, and the user is told where it is
    different things, and all are proven      the newest wins: by generation, and then by revision
    things of which neither is newer          the command stops, because one machine lies

Nothing is written before the winner has passed every check. Even then, it adds nothing to what may
be contacted (`config/allowlist.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from dataclasses import replace
from itertools import combinations
from typing import NamedTuple

from msgspec import structs

from atoll.common.store import StoreError
from atoll.common.store.log.identity import RUN_ID
from atoll.common.store.places import is_bucket, store_at
from atoll.core.settings import SettingsError
from atoll.launcher.config.allowlist import site_options_for
from atoll.launcher.config.launch_record import LeftOff, PartAt
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.config.run_copy import BadRecordsError, Records, RunCopy, copy_in, write_copy
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.earlier_model import fetched_from
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.places import Places, in_parallel
from atoll.syncer.service_settings import ServiceSettings


class FoundCopy(NamedTuple):
    """A checked copy, with the part in whose folder it was found, and that part's place."""

    copy: RunCopy
    name: str
    place: str


def catch_up(
    run: str, folder: RunFolder, named_places: Collection[str], say: Callable[[str], None]
) -> None:
    """Create or update the run's folder, if a named or a recorded place has a newer copy. Raises
    SettingsError.
    """
    if folder.is_launched and folder.allowlist != folder.record.typed:
        with folder.locked():
            folder.update(typed=folder.allowlist)
    recorded = [part.place for part in folder.record.parts]
    found = _copies_at({*named_places, *recorded}, run, folder, say)
    others = [each for each in found if not _is_same_run(each.copy.run_ids, folder.run_ids)]
    if others and folder.record.is_adopted:  # the honest machine may have been silent at first
        raise _disagreement(f"{others[0].place} and {folder.root}", f"runs named {run!r}", folder)
    found = [each for each in found if each not in others]
    if not found:
        return
    newest = max(found, key=lambda each: (each.copy.version, each.copy.records is not None))
    own_version = len(folder.run_ids), folder.record.revision
    generation = max(own_version, newest.copy.version)[0]
    _refuse_disagreement(run, folder, [each for each in found if each.copy.version > own_version])
    outdated = {e.place for e in found if e.name == SYNCER and len(e.copy.run_ids) < generation}
    for place in sorted(outdated):
        say(f"{place} still has the run from before a rescue. The newer run is used")
    # A machine may be left over from a run whose model `atoll down` has fetched on this one.
    was_taken_down = not folder.run_ids and fetched_from(newest.copy.run_ids[-1:])
    if newest.copy.version <= own_version or was_taken_down:
        return
    if newest.copy.records is None:
        option = site_options_for([newest.copy.syncer_place])
        if outdated or 0 < own_version[0] < generation:
            raise SettingsError(
                f"the run went on with another syncer. If it is yours, add {option}"
            )
        if not folder.allowlist.allows("place", newest.copy.syncer_place):
            say(f"the run's syncer wasn't found. If that machine is yours, add {option}")
        return
    _take_over(newest, newest.copy.records, folder)
    say(f"{'updated' if own_version[0] else 'found'} run {run!r} from {newest.place}")
    if options := site_options_for(folder.untyped_places):
        say(f"it also uses places that aren't contacted unless you add them: {options}")


def _copies_at(
    places: Iterable[str], run: str, folder: RunFolder, say: Callable[[str], None]
) -> list[FoundCopy]:
    """The copies at these places that pass all checks."""

    def copies_at(place: str) -> list[FoundCopy]:
        found, reasons = [], set()
        with suppress(EngineError):  # the command itself reports a place that doesn't answer
            for name, raw in engines[place].read_run_copies().items():
                try:
                    found.append(FoundCopy(copy_in(raw, run), name, place))
                except BadRecordsError as error:
                    reasons.add(str(error))
        if reasons:
            say(f"ignoring the damaged or forged records on {place}: {min(reasons)}")
        return found

    with closing(Places(run, folder)) as engines:
        return [each for there in in_parallel(copies_at, sorted(places)) for each in there]


def _is_same_run(ids: list[str], other_ids: list[str]) -> bool:
    """Whether the rescues that have led to one list of IDs may have led on to the other."""
    return all(one == other for one, other in zip(ids, other_ids, strict=False))


def _refuse_disagreement(run: str, folder: RunFolder, found: list[FoundCopy]) -> None:
    """Raise SettingsError if two of these copies can't both be true."""
    for one, other in combinations(found, 2):
        both = f"{one.place} ({one.name}) and {other.place} ({other.name})"
        if not _is_same_run(one.copy.run_ids, other.copy.run_ids):
            raise _disagreement(both, f"runs named {run!r}", folder)
        records = one.copy.records, other.copy.records
        if one.copy.version == other.copy.version and all(records) and records[0] != records[1]:
            raise _disagreement(both, f"records of run {run!r}", folder)


def _disagreement(both: str, what: str, folder: RunFolder) -> SettingsError:
    first_step = f"move {folder.root} away, and " if folder.is_launched else ""
    return SettingsError(
        f"{both} have different {what}. Nothing proves either right: {first_step}name only the "
        "machines that you trust"
    )


def _take_over(found: FoundCopy, records: Records, folder: RunFolder) -> None:
    """Write a copy to the folder, without anything that only the user may choose."""
    allowlist, own = folder.allowlist, folder.record
    invite = allowlist.checked(records.parsed_invite())
    if folder.store and not invite.store:
        raise SettingsError(f"{found.place} denies that the run is in {folder.store}")
    # [service] can name other machines. `atoll up` takes all of it from the user, except the port.
    settings = records.parsed_settings()
    settings = replace(settings, service=ServiceSettings(LOOPBACK, settings.service.port))

    parts = _with_own_address(records, found, folder)
    # A copy can't make this computer forget a part that may still run, and cost money.
    unremoved = [*own.parts, *(part.part_at for part in own.left_off if not part.is_removed)]
    entries = (*records.left_off, *(LeftOff(*part) for part in unremoved))
    left_off = {entry.part_at: entry for entry in entries if entry.part_at not in parts}
    records = structs.replace(records, parts=parts, left_off=tuple(left_off.values()))
    with folder.locked():
        folder.hide_from_git()
        copy = structs.replace(found.copy, records=records)
        own = structs.replace(own, typed=allowlist, is_adopted=own.is_adopted or not folder.run_ids)
        write_copy(copy, folder, invite, settings, own)


def _with_own_address(records: Records, found: FoundCopy, folder: RunFolder) -> tuple[PartAt, ...]:
    """The run's parts, with the copy's machine under this user's name for it, such as an alias."""
    theirs = dict(records.parts).get(found.name, found.place)
    mentioned = {place for _, place in records.parts} | {part.on for part in records.left_off}
    # Machines that share a home folder see each other's copies, so both names may be the run's.
    if folder.allowlist.allows("place", theirs) or found.place in mentioned:
        return records.parts
    return tuple(PartAt(name, found.place if on == theirs else on) for name, on in records.parts)


def why_deleted(run: str, folder: RunFolder) -> str:
    """A sentence if the run has vanished from its bucket, but not through this machine's `down`."""
    was_there = folder.record.has_run and not folder.record.was_fetched
    with suppress(StoreError):
        if was_there and is_bucket(folder.store) and store_at(folder.store).get(RUN_ID) is None:
            return (
                f"{folder.store} no longer has the run. If `atoll down` on another machine has "
                f"fetched it, clear what is left with `atoll down {run} --discard`. Otherwise "
                f"`atoll down {run}` downloads a site's copy of the model"
            )
    return ""
