"""Names the sites on a command line of `atoll up`, which only gives their places and arguments.

A *place* is a machine or cluster, such as "ssh://me@box". A site's files and invite belong to its
name, so a repeated command has to give each site the name that it had before. The first rule that
applies decides:

    the site has                                            its name is
    the place and the arguments of an earlier site          that site's
    the place of an earlier site                            that site's
    a new place, to which an earlier site's files moved     that site's
    none of these                                           new: box, box-2, and so on

Earlier sites include those that are *left off*: the user no longer names their places.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Sequence
from itertools import count

from atoll.launcher.config.launch_record import PartAt
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.placement import PlaceSurvey


def names_for(survey: PlaceSurvey, sites: Sequence[tuple[str, str]]) -> list[str]:
    """Choose a name for each site on a command line, given as its place and its own arguments.

    A site that the run already knows keeps its name, so that it keeps its files and its invite.
    """
    unclaimed = _earlier_site_places(survey)  # name -> place, until a site takes the name
    taken = {SYNCER, *unclaimed}
    last_args = _last_args(survey)

    def has_same_place_and_args(name: str, place: str, args: str) -> bool:
        return unclaimed[name] == place and last_args.get(name) == args

    def has_same_place(name: str, place: str, _args: str) -> bool:
        return unclaimed[name] == place

    def has_new_address(name: str, place: str, _args: str) -> bool:
        return _is_new(survey, place) and survey.has_moved(name, unclaimed[name], place)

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


def _earlier_site_places(survey: PlaceSurvey) -> dict[str, str]:
    """The most recent place of each site that the run has ever had, by the site's name."""
    left_off = [PartAt(part.name, part.on) for part in reversed(survey.left_off)]
    places: dict[str, str] = {}
    for name, place in (*survey.recorded, *left_off):
        if name != SYNCER:
            places.setdefault(name, place)
    return places


def _is_new(survey: PlaceSurvey, place: str) -> bool:
    return all(place != known for _, known in survey.recorded)


def _last_args(survey: PlaceSurvey) -> dict[str, str]:
    """Each site's own arguments in the last run file. They distinguish sites at one place."""
    if not (survey.folder.invite.exists() and survey.folder.run_file.exists()):
        return {}
    try:
        tables = tomllib.loads(survey.folder.run_file.read_text(encoding="utf-8"))["site"]
        return {table["name"]: table.get("args", "") for table in tables}
    except (tomllib.TOMLDecodeError, KeyError, TypeError):  # the user may have edited it
        return {}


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
