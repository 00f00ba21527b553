"""Chooses the syncer's *place*: the machine or cluster where it runs, such as "ssh://me@box".

The syncer has to be able to read the run's *log*: its state, including the model. A place is
*named* if the current command or run file lists it. The `PlaceSurvey` has polled these places and
the earlier ones, and has an *engine* to access each. `HERE` is the user's own machine.

    the log is                                    the syncer
    not begun yet                                 goes to the best place
    in a bucket or shared folder                  stays if its place is still named, or else moves
    on the disk of its place                      stays, even if the user no longer names that place
    lost: that disk was wiped, or the place is    stays if its place is still named, or else moves.
    no longer named and doesn't answer            The run needs a rescue (`rescue.py`)

`on` in [syncer] overrides the choice, but can't move the syncer away from a log on its disk.

For example, a run without a bucket has its syncer on machine A, and the user repeats `atoll up`
with B and C. If A answers, the syncer stays there. If not, it moves to B or C, with a rescue.
"""

from __future__ import annotations

from typing import NamedTuple

from atoll.common.store.log.reader import LOG, has_begun
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SYNCER, SitesFile, SiteTable
from atoll.launcher.engines import Engine
from atoll.launcher.node.part import syncers_store
from atoll.launcher.parts import syncer_candidates
from atoll.launcher.placement import PlaceSurvey
from atoll.launcher.places import in_parallel, naming_errors


class Placement(NamedTuple):
    """The place chosen for the syncer."""

    place: str
    why_lost: str = ""
    """Why the run's log is unavailable, so that the run needs a rescue; empty if it is fine."""
    why_not_first: str = ""
    """If Atoll has just chosen another place than the first site's, the reason."""


def place_syncer(survey: PlaceSurvey, file: SitesFile) -> Placement:
    """Choose the syncer's place, and find out whether the run's log is lost.

    Call `survey.poll_named_and_earlier` first. Raises SettingsError if the run file would move the
    syncer away from the log.
    """
    named = survey.named_in(file)
    chosen = file.syncer.on  # empty if the user leaves the choice to Atoll
    has_store = bool(file.launch.at)
    if has_store:  # the log is in a bucket or shared folder, so the syncer can run anywhere
        return _free_choice(survey, file, _previous_place(survey))
    log_place = _place_of_log(survey, named)
    if log_place is None:
        return _free_choice(survey, file, previous="")
    why_lost = _why_log_is_lost(survey, log_place, named)
    if why_lost:  # nothing ties the syncer to that place any more
        return _free_choice(survey, file, log_place)._replace(why_lost=why_lost)
    if chosen not in ("", log_place):
        raise SettingsError(
            f"the run's log is on {log_place}, so the syncer can't move: restore [syncer] on"
        )
    return Placement(log_place)


def _previous_place(survey: PlaceSurvey) -> str:
    """Where the previous `atoll up` put the syncer; empty if there was none."""
    place_by_name = dict(survey.recorded)
    return place_by_name.get(SYNCER, "")


def _free_choice(survey: PlaceSurvey, file: SitesFile, previous: str) -> Placement:
    """The place for a syncer that may run anywhere: the user's choice, or else its previous
    place if that is still named, or else the best one.
    """
    if file.syncer.on:
        return Placement(file.syncer.on)
    return Placement(previous) if previous in survey.named_in(file) else _best_host(survey, file)


def _place_of_log(survey: PlaceSurvey, named: list[str]) -> str | None:
    """The place whose disk should have the run's log; None if no syncer can have begun one."""
    folder = survey.folder
    previous = _previous_place(survey)
    has_saved_settings = folder.resolved.exists()
    if not previous and has_saved_settings and _has_local_log(folder):
        previous = HERE  # the syncer was started manually
    if not previous:
        return None
    if previous in named:
        return previous
    if not (folder.record.has_run or previous in survey.answered):
        return None  # the syncer has never answered, and its machine is gone
    # The user may have named the same machine with a new address.
    new_addresses = (place for place in named if survey.has_moved(SYNCER, previous, place))
    return next((place for place in new_addresses if _has_secret(survey, place)), previous)


def _has_secret(survey: PlaceSurvey, place: str) -> bool:
    """Whether the syncer at a place has the run's secret. Any site could claim to be the syncer."""
    with naming_errors(SYNCER, place):
        syncer = survey.engines[place].read_syncer()
    return syncer is not None and syncer.run_id == survey.folder.run_id


def _has_local_log(folder: RunFolder) -> bool:
    """Whether a log has been begun where the run's folder on this machine says that it is."""
    return has_begun(folder.blobs())


def _why_log_is_lost(survey: PlaceSurvey, place: str, named: list[str]) -> str:
    """Why the run's log at `place` is lost; empty if it isn't, as far as we know."""
    if place in survey.unreachable and place not in named:
        return f"the syncer's machine, {place}, doesn't answer"
    if place in survey.answered:
        has_syncer_part = SYNCER in survey.answered[place]
        if has_lost_log(survey.engines[place], has_syncer_part):
            return f"the syncer's disk ({place}) no longer has the run's log"
    return ""


def _best_host(survey: PlaceSurvey, file: SitesFile) -> Placement:
    """The best place for a new syncer. Of SSH machines, the first that most sites reach."""
    candidates = syncer_candidates(file, survey.engines)
    # `syncer_on` is where a syncer beside a site runs, such as the login node of a Slurm cluster.
    hosts = [survey.engines[site.on].syncer_on for site in candidates]
    answering = [place for place in dict.fromkeys(hosts) if place in survey.answered]
    if not answering:  # the caller will report this place's error
        return Placement(hosts[0])
    best = answering[0]
    with_ssh = [place for place in answering if survey.engines[place].takes_tunnels]
    cut_off: dict[str, list[str]] = {}
    has_store = bool(file.launch.at)
    if len(with_ssh) > 1 and not has_store:  # with a store, no site connects to the syncer
        cut_off = _sites_cut_off_from(survey, file, with_ssh)
        best = min(cut_off, key=lambda place: len(cut_off[place]))
    return Placement(best, why_not_first=_why_not_first(survey, file.sites[0], best, cut_off))


def _sites_cut_off_from(
    survey: PlaceSurvey, file: SitesFile, with_ssh: list[str]
) -> dict[str, list[str]]:
    """For each of these SSH machines, the sites' places that can't connect to it. The search ends
    with the first machine that all can reach.
    """
    site_places = dict.fromkeys(site.on for site in file.sites)
    sites = [survey.engines[place] for place in site_places if place in survey.answered]
    cut_off = {}
    for place in with_ssh:
        are_reached = in_parallel(survey.engines[place].is_reached_by, sites)
        cut_off[place] = [site.on for site, ok in zip(sites, are_reached, strict=True) if not ok]
        if not cut_off[place]:
            break
    return cut_off


def _why_not_first(
    survey: PlaceSurvey, first_site: SiteTable, chosen: str, cut_off: dict[str, list[str]]
) -> str:
    """Why the syncer goes to `chosen`, and not beside the first site; empty if it does."""
    first = survey.engines[first_site.on].syncer_on
    if first == chosen:
        return ""
    if first not in survey.answered:
        return f"{first} doesn't answer"
    if first in cut_off:
        return f"{', '.join(cut_off[first])} can't reach {first}"
    if first_site.spot:
        return f"{first} is a spot machine"
    if first == HERE:
        return "this machine may be switched off"
    return f"sites elsewhere can't reach {first} through SSH"


def has_lost_log(engine: Engine, has_syncer_part: bool) -> bool:
    """Whether the syncer has run before, but the disk at the engine's place lacks the run's log.

    Some engines can't list files. Then the log counts as lost unless `has_syncer_part`: the engine
    still lists the syncer among the things that it has started there.
    """
    folder = engine.folder
    if not folder.record.has_run:
        return False
    if engine.on == HERE:
        return not _has_local_log(folder)
    files_by_machine = engine.files(SYNCER)
    if not files_by_machine:  # this engine can't list the syncer's files
        return not has_syncer_part
    log_folder = syncers_store(engine.run, folder.run_id) / LOG
    return not files_by_machine[0].has_files_in(log_folder)
