"""The factor for the sites' learning rate, so that a config gives the model that it gives alone.

The run averages the work of M sites, each of which has 1/b of the config's batch. So a site takes
b/M of the config's steps, and the model would only move b/M as far. And a smaller batch is noisier,
which asks for a lower rate. Every site therefore multiplies its learning rate by

    factor = max(1, (1 - outer momentum) * M) / sqrt(b),    M = 1 / sum(share ** 2)

and raises Adam's beta1 to the power M/b, so that it spans the same part of the run. The outer
momentum carries the model the rest of the way. A site's share is its part of the trusted sites'
tokens, which makes M the *effective* number of sites. With a momentum of 0.3:

    tokens per second      M     b = 1   b = 4
    1, 1, 1, 1             4.0   2.8     1.4
    1, 1, 1, and one away  3.0   2.1     1.05
    8, 1, 1, 1             1.8   1.3     0.65    the fast site takes most of the steps anyway
    1, and three away      1.0   1       0.5

A site's b is in its assignment, also with marks. With slices (`slices.py`), b is M. A whole loop on
whole batches keeps the config's rate. SGD divides by b itself: Adam shortens the steps of a smaller
batch by sqrt(b), and SGD doesn't.

With non-IID data, M is 1 over the weight of a counted step (`shares.py`). That is the same for
equal sites. Guests use the factor too, but don't change it.

Only fine-tunes are scaled, and only with optimizers for which that has been measured. A new model
has its merges lifted instead. Its sites only raise Adam's beta2 to the power 1/b, so that Adam
remembers as many rows as on one machine (docs/decisions/recipe.md).
"""

from __future__ import annotations

import math

from atoll.core.job import PLACEHOLDER_RULES
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.scaling import FINE_TUNE, NEW_MODEL, Scaling
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.workload import extent, loops, shares, slices
from atoll.core.workload.state import WorkloadState

MOST_SITES = 8
"""More sites don't raise the factor further, because nothing larger has been measured."""
NOTICEABLE = 1.1
"""The factor only changes by this ratio or more. Step times jitter, and sites log each change."""
EVERY_S = 1.0


def update(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, out: Recorder
) -> None:
    """Work out the factor again, and tell everybody if it has changed."""
    state.scaled_s = state.view.now_s
    if state.view.phase not in (INITIAL, TRAINING):
        return
    state.extent = extent.expected(state, settings, run)
    was_scaled, state.is_scaled = state.is_scaled, _is_scaled(state, run)
    if state.is_scaled != was_scaled:
        out.notify(state.view.roster.members)
    old, new = state.rate_factor, _factor(state, settings, run)
    is_close = max(old, new) < NOTICEABLE * min(old, new)
    is_exact = new == 1 or run.rate_factor != "auto"
    if new == old or (is_close and not is_exact):
        return
    state.rate_factor = new
    out.notify(state.view.roster.members)


def of_member(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> Scaling:
    """What a site applies. `state.rate_factor` is the factor for whole batches."""
    factor, division = state.rate_factor, _division(state, run, member)
    assignment, per_site = state.plan_of(member).assignment, 1 - state.outer_momentum
    if assignment.ends_itself and assignment.batch == "marked" and run.rate_factor == "auto":
        factor = min(factor, max(1.0, per_site * division))  # it takes all of the steps
    num_sites = factor / per_site if factor > 1 else 1.0
    if state.is_scaled and run.rate_factor == "auto":
        is_sgd = state.plan_of(member).job.optimizer == "sgd"
        factor = round(factor / (division if is_sgd else math.sqrt(division)), 2)
    power = round(max(1.0, num_sites / division), 1)
    beta2_power = round(1 / division, 3) if state.trains_new_model else 1.0
    return Scaling(
        factor, power, loops.learning_rate_limit(state, settings, run, member), beta2_power
    )


def _division(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """b, for this site."""
    is_sliced = member.name in state.sites and loops.kind_of(state, run) == "sliced"
    division = slices.next_division(state, state.sites[member.name].seat) if is_sliced else None
    if division is None:
        return state.plan_of(member).assignment.division
    sizes = [part.size for part in division.slices.values()]
    return math.fsum(sizes) / math.fsum(size**2 for size in sizes)


def _factor(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float:
    if run.rate_factor != "auto":
        return run.rate_factor
    if not state.is_scaled:
        return 1.0
    num_sites = min(MOST_SITES, _effective_sites(state, settings, run))
    return max(1.0, round((1 - state.outer_momentum) * num_sites, 1))


def _is_scaled(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the run is a fine-tune, and of a kind for which the rule has been measured."""
    if not state.first_training or state.trains_new_model:
        return False
    if loops.kind_of(state, run) in ("own", "duplicate") and not any(
        state.plan_of(member).assignment.batch in PLACEHOLDER_RULES
        for member in state.view.trusted()
    ):
        return False
    # A site that has loaded other weights has been given the run's.
    return all(
        state.life_of(member).training in (FINE_TUNE, NEW_MODEL) for member in state.view.trusted()
    )


def _effective_sites(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float:
    if shares.sharing(state, run):
        return 1 / shares.step_weight(state, settings, run)
    # A site that evaluates will soon be back. One that can't keep up with its downloads won't.
    members = [
        member
        for member in state.view.trusted()
        if member.state != AWAY and member.name not in state.view.interval.too_slow
        if member.name not in state.resting
    ]
    speeds = [
        member.tokens_per_s for member in members if member.tokens and member.step and member.step_s
    ]
    # A site that is about to take its first steps counts like the average site.
    starting = [member for member in members if not member.step_s and not member.said.backlog]
    usual = math.fsum(speeds) / len(speeds) if speeds else 1.0
    speeds += [usual] * len(starting)
    whole = math.fsum(speeds)
    return 1 / math.fsum((speed / whole) ** 2 for speed in speeds) if speeds else 1.0
