"""Describes a run for people: its progress, its sites, and what it is waiting for.

`status_of` turns the syncer core's state into a dictionary of plain values. The server
(`atoll/syncer/status.py`) adds what only it knows, and the result is what `atoll watch` and the
dashboard show. The keys appear in `atoll watch --json`, so they must not change.

Nothing here changes the state, and no decision of the syncer depends on it. A *problem* is a typed
form of a message, which each client can word for its own user (`core/problems.py`). *Trusted*
sites are all but the guests. M is the number of expected sites, and H the usual steps in a round.
"""

from __future__ import annotations

import math

from atoll.core import problems
from atoll.core.arithmetic import total
from atoll.core.explain import BY_HAND, explain
from atoll.core.method import interval_texts, stalls
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, BUSY, LIVE, Outcome
from atoll.core.syncer.progress_status import ProgressStatus, progress_status
from atoll.core.syncer.state import SyncerState
from atoll.core.syncer.waiting import pause_or_wait
from atoll.core.wording import enumerated
from atoll.core.workload import (
    batch_check,
    extent,
    late_data,
    ledger,
    loop_orders,
    loops,
    share_status,
    shares,
)
from atoll.core.workload.absences import spare_sites
from atoll.core.workload.amounts import Count
from atoll.core.workload.changes import SiteChanges, lines_of
from atoll.core.workload.orders import progress_for


class CoreStatus(ProgressStatus, total=False):
    """What the syncer's core knows about a run. `common/observe/status.py` adds the rest."""

    run: str
    epoch: int
    """How often a syncer has been started for this run."""
    phase: str
    why: str
    """Why the run is ending, or has ended."""
    outcome: Outcome | None
    """Set once the run has ended, or is suspended (`verdict.py`)."""
    is_work_divided: bool
    """Whether the sites split one machine's job between them, so that a speedup is meaningful."""
    waiting_problem: str
    """The problem that `waiting` describes (`problems.encode`); empty if there is none."""
    stopped_problem: str
    """The problem that `stopped_why` describes, encoded in the same way."""
    stopped_why: str
    """Why all sites were stopped at the run's start; empty if they weren't."""
    waiting: str
    """What the run is waiting for; empty if it is training normally."""
    pause: str
    """Why nothing is merged right now, if that will resolve by itself."""
    remark: str
    """The most important note to show about a healthy run; empty if there is none."""
    has_whole_loops: bool
    """Whether the run ends when the sites' own loops end. Such loops can't start in the middle."""
    listed: list[str]
    """The sites that `atoll up` has most recently started."""
    finished: list[str]
    """The sites whose training loops have ended."""
    given_up: list[str]
    """The sites whose commands have failed for good."""
    registered: int
    """How many sites have joined and not left. Each is `live`, `busy` or `away`."""
    live: int
    busy: int
    away: int
    sync_interval: int
    """The most steps that a recent round has had; at least H."""
    sync_interval_why: str
    """Why rounds are longer than H, or have fewer bits; empty if they are as usual."""
    counting: str
    """A sentence that says whether work is weighted by tokens or by fixed shares, and why."""
    shares_data: bool
    """Whether all sites have the same data, so that any of them can train what another has left."""
    by_shares: bool
    """Whether each site's data gets a fixed share of the model (`workload/shares.py`)."""
    bad_fit: str
    """A warning if the model fits one site's data much worse than another's; otherwise empty."""
    changes: list[str]
    """What Atoll changes in the sites' training (`core/workload/changes.py`)."""
    findings: list[str]
    """What was found by checking the batches that the models get (`workload/batch_check.py`)."""
    outlook: list[str]
    """Once the run has ended: what to expect of its model, if it was short (`quality.py`)."""
    site_warnings: list[str]
    """Warnings about loops that won't run to their end, and about very long evaluations."""
    seen: dict[str, share_status.SiteContribution]
    """How much of each site's work is in the model."""
    shares_left_s: float | None
    """The time that the slowest dataset still needs. None without shares or a length in steps."""
    leases_held: int
    """How many assignments of shared data (*leases*) the sites have at present."""
    repeated_items: int
    """How many samples were handed out again after a site had begun to train on them."""
    data_pass: int
    """How many whole epochs of the shared data have been handed out."""


def status_of(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> CoreStatus:
    """The run's status, as plain values that can be encoded as JSON."""
    roster, leases = state.roster, state.workload.leases
    interval_why = interval_texts.explanation(state.interval, settings.H)
    bad_fit = share_status.bad_fit_warning(state.workload, run)
    pause, waiting = pause_or_wait(state, settings, run)
    if state.stopped_why:  # without a typed problem, use the plain text
        waiting = problems.decode(state.stopped_problem) or problems.SameForAll(state.stopped_why)
    remark = (  # the most important one
        pause
        or _away_remark(state)
        or state.workload.disagreement()
        or _too_few_remark(state, settings, run)
        or _downloading_remark(state)
        or _spare_remark(state, settings, run)
        or bad_fit
        or share_status.describe_slowest_data(state.workload, settings, run)
        or interval_why
    )
    count = ledger.count(state.workload, settings, run)  # the work that is done, and that is due
    loop_warnings = [
        loop_orders.warning_for(state.workload, run, member) for member in state.trusted()
    ]
    return {
        "run": run.run,
        "epoch": state.epoch,
        "phase": state.phase,
        "why": state.why,
        "outcome": state.outcome,
        "is_work_divided": _is_work_divided(state, run, count),
        "stopped_why": state.stopped_why,
        "stopped_problem": state.stopped_problem,
        "waiting": explain(waiting, BY_HAND) if waiting else "",
        "waiting_problem": problems.encode(waiting),
        "pause": pause,
        "remark": remark,
        "has_whole_loops": state.workload.length.loops_end_the_run(run),
        "listed": state.workload.listed,
        "finished": [name for name, site in state.workload.sites.items() if site.has_loop_ended],
        "given_up": state.workload.given_up,
        "sync_interval": max(settings.H, state.needed_steps),
        "sync_interval_why": interval_why,
        "registered": len(roster.everybody()),
        "live": len(roster.names(LIVE)),
        "busy": len(roster.names(BUSY)),
        "away": len(roster.names(AWAY)),
        **progress_status(state, run, count),
        "counting": share_status.describe_weighting(state.workload, run),
        "shares_data": loops.do_sites_share_data(state.workload, run),
        "by_shares": shares.is_non_iid(state.workload, run),
        "bad_fit": bad_fit,
        "changes": _changes(state, settings, run),
        "findings": batch_check.findings(state.workload),
        "outlook": extent.short_run_warnings(state.workload, settings, run),
        "site_warnings": [*filter(None, loop_warnings), *stalls.long_pauses(state, run)],
        "seen": share_status.contributions(state.workload, settings, run),
        "shares_left_s": share_status.left_s(state.workload, settings, run),
        "leases_held": total(map(len, leases.by_life.values())),
        "repeated_items": leases.repeated_samples,
        "data_pass": leases.epoch,
    }


def _changes(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """Lines that describe what Atoll has changed in the trusted sites' training."""
    members = state.trusted()
    num_sites = max(settings.M, len(members))
    sites = {
        member.name: SiteChanges(
            state.workload.life_of(member).plan,
            progress_for(state.workload, settings, run, member),
            num_sites,
            member.report.received,
        )
        for member in members
    }
    return lines_of(sites)


def _is_work_divided(state: SyncerState, run: RunSettings, count: Count) -> bool:
    """Whether the run's length is known, and no work may have been done twice or at two sites."""
    is_repeated = state.workload.loops.have_overlapped or state.workload.loops.have_begun_again
    # "own": each site has its own data. "duplicate": the sites' training loops do the same work.
    kind = loops.kind_of(state.workload, run)
    # Unless the user has declared it, sites may only seem to have their own data, as when two CPUs
    # round the same data differently.
    is_undeclared = kind == "own" and run.data_rule != "own" and not state.workload.lists_own_data
    is_duplicate = kind == "duplicate" or is_undeclared or run.allow_duplicate_work
    return count.length == "known" and not (is_repeated or is_duplicate)


def _away_remark(state: SyncerState) -> str:
    """A remark for a site's first seconds away, before it makes the run degraded."""
    names = state.roster.names(AWAY)
    return f"waiting for {enumerated(names)} to reconnect" if names else ""


def _spare_remark(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> str:
    """A remark if sites have left that came on top of the first M."""
    names = sorted(spare_sites(state.workload, settings, run) & {*state.workload.missing})
    return f"continues without {enumerated(names)}, which had joined later" if names else ""


def _too_few_remark(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> str:
    """A remark if the run still expects sites: either it keeps half of its budget for their data,
    or fewer than M have joined. That may be intended, so it isn't a warning.
    """
    if late_data.is_second_half_reserved(state.workload, settings, run):
        # The run waits for `max_away_s` from when the newest site joined.
        left_s = state.new_site_s + run.max_away_s - state.now_s
        return late_data.HALF_KEPT.format(math.ceil(left_s))
    num_ever_joined = len(state.processes)
    if num_ever_joined < settings.M:
        return f"{num_ever_joined} of {settings.M} expected sites have joined so far"
    return ""


def _downloading_remark(state: SyncerState) -> str:
    """A remark if sites have joined, but don't train yet because they are far behind."""
    names = [
        member.name
        for member in state.roster.live()
        if member.report.backlog and not member.step  # versions to download, and no step taken
    ]
    return f"still downloading the model: {enumerated(names)}" if names else ""
