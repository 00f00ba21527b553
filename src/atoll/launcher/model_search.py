"""Finds the newest model of a run that `atoll up` has started, for `atoll down` and `atoll export`.

The syncer keeps the model in the run's *log*, its durable state, so that is tried first
(`log_search.py`). Each site also saves a copy of the model from time to time. If the log has no
model, for example because the syncer's disk is gone, the newest copy is used.

The answer "there is no model" allows `atoll down` to delete the run. So it is only given if the log
says so, if no syncer has ever run, or if the model has been fetched before. Any other failure to
find the model raises an error.

A *place* is a machine or cluster, and `run.places[place]` is the *engine* that accesses it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial

from atoll.common.observe.dashboard.past import Past
from atoll.common.observe.status import Status, training_in_model
from atoll.launcher.engines.answers import PartFile
from atoll.launcher.engines.calls import EngineError, NoModelError
from atoll.launcher.engines.part_files import PartFiles
from atoll.launcher.found_run import FoundRun
from atoll.launcher.health import format_time, last_heard
from atoll.launcher.log_search import LogResult, LogSearch, download_folder
from atoll.launcher.model.parameters import NotPublishedError, Parameters
from atoll.launcher.model.site_copy import from_site_copy

COPY_PATTERN = "learners/{site}/*.model/*"
"""Matches the files of a site's copy, in the site's folder (for a local site: the run's folder)."""


@dataclass(frozen=True)
class FoundModel:
    """The result of `found_model`."""

    parameters: Parameters | None
    """The model; None if the run has none."""
    past: Past
    """The run's last status and the dashboard's history. Empty if the log wasn't read."""
    log_error: str
    """Why the run's log couldn't be read. It may still exist, with a newer model than any copy."""


@dataclass(frozen=True)
class _SavedCopy:
    """A site's copy of the model, before it is downloaded."""

    site: str
    saved_s: float
    """The Unix time at which its newest file was written."""
    nodes: dict[PartFiles, list[PartFile]]
    """Its files on each of the site's machines. Empty for a site on this machine."""


@contextmanager
def found_model(
    run: FoundRun, fp32: bool, may_restart: bool, say: Callable[[str], None]
) -> Iterator[FoundModel]:
    """Find the run's model. Raises EngineError if it is unreachable or lost.

    Tensors are read lazily, so they can only be read inside the `with` block. With `may_restart`,
    the syncer may be restarted to serve the model. `say` shows a line to the user.
    """
    with ExitStack() as stack:
        invite = run.invite()
        log = LogResult()
        if invite is not None:
            log = LogSearch(run, fp32, may_restart, say, stack).search(invite)
        if log.parameters is not None:
            parameters = _with_status(log.parameters, log.past.status)
        elif run.syncer is None and run.folder.record.was_fetched:
            parameters = None  # an earlier `down` has fetched the model, and removed the syncer
        else:
            # Try the copies even if the log was read: the syncer may have begun a new log on an
            # empty disk.
            read = partial(_read_copy, run, invite.run_id if invite else None, fp32, stack)
            parameters = _from_newest_copy(run, log, read, say)
        if parameters is not None:  # a machine could give the run any name
            parameters = replace(parameters, run=run.name)
        yield FoundModel(parameters, log.past, log.error)


def _with_status(parameters: Parameters, status: Status) -> Parameters:
    """Add what the run's last status says about the model."""
    return replace(
        parameters,
        share_done=status.get("share_done", 1.0),
        merges_as_new=status.get("merges_as_new", False),
        training=status.get("training", ""),
        training_in_model=training_in_model(status),
    )


def _from_newest_copy(
    run: FoundRun,
    log: LogResult,
    read: Callable[[_SavedCopy], Parameters],
    say: Callable[[str], None],
) -> Parameters | None:
    """The newest copy at a site that `read` can open. None only if the run never had a model."""
    copies = sorted(_copies(run), key=lambda copy: copy.saved_s, reverse=True)
    has_download_failed = False
    for copy in copies:
        try:
            parameters = read(copy)
        except (EngineError, NotPublishedError) as error:
            say(f"can't use the copy of the model at {copy.site}: {error}")
            if isinstance(error, EngineError):  # unlike a damaged copy, this one may be fine
                has_download_failed = True
            continue
        heard = last_heard(run.states())  # the run's last status, as the sites remember it
        say(f"the syncer has no model to give: {_why_log_has_no_model(run, log)}")
        say(f"using the copy that {copy.site} saved on {format_time(copy.saved_s)}")
        return replace(parameters, merges_as_new=heard.merges_as_new, training=heard.training)
    if has_download_failed:
        raise EngineError("the syncer has no model, and a site's copy can't be downloaded")
    _raise_if_model_may_exist(run, log, has_damaged_copies=bool(copies))
    return None


def _raise_if_model_may_exist(run: FoundRun, log: LogResult, has_damaged_copies: bool) -> None:
    """No source had a model. Raise unless we are sure that the run has never had one."""
    if log.was_read:
        return  # the log itself says that there is no model
    if run.syncer_place:
        may_be_unreachable = run.syncer_place in run.failed_places
    else:  # it could be at any place that didn't answer
        may_be_unreachable = bool(run.failed_places)
    if may_be_unreachable:
        raise EngineError("can't reach the syncer, which has the model")
    if not run.syncer_place and any(run.parts_by_place.values()):  # only sites were found
        raise EngineError("can't find the syncer: name its place with --site")
    has_syncer_run = run.syncer is not None or run.folder.record.has_run
    if has_damaged_copies or has_syncer_run:
        why = _why_log_has_no_model(run, log)
        raise NoModelError(f"the syncer has no model ({why}), and no site has a whole copy")


def _why_log_has_no_model(run: FoundRun, log: LogResult) -> str:
    if log.error:
        return log.error
    if not run.syncer_place:
        return "its machine is gone"
    return f"the run's log wasn't found on {run.syncer_place} (is its disk mounted?)"


def _copies(run: FoundRun) -> Iterator[_SavedCopy]:
    """Yield the copy of each site that has one. Places that don't answer are skipped."""
    for site, (place, _) in run.parts().items():
        pattern = COPY_PATTERN.format(site=site)
        nodes = {}
        with run.recording_errors(place):
            for node in run.places[place].files(site):
                nodes[node] = [file for file in node.new_files() if file.path.match(pattern)]
        times = [file.modified_s for files in nodes.values() for file in files]
        # A site on this machine keeps its copy in the run's folder instead.
        times += [path.stat().st_mtime for path in run.folder.root.glob(pattern)]
        if times:
            yield _SavedCopy(site, max(times), nodes)


def _read_copy(
    run: FoundRun, run_id: str | None, fp32: bool, stack: ExitStack, copy: _SavedCopy
) -> Parameters:
    """Download a site's copy, if it is remote, and open it."""
    root = download_folder(stack) if copy.nodes else run.folder.root
    for node, files in copy.nodes.items():
        node.download({file: root / file.path for file in files})
    folders = {path.parent for path in root.glob(COPY_PATTERN.format(site=copy.site))}
    return from_site_copy(sorted(folders), run_id, fp32)
