"""Scales the sites' learning rate, so that a fine-tune gives the model that one machine would.

About once a second, `update` computes the run's factor, which is for whole batches (b = 1 below).
`of_member` adjusts it for one site (a *member* of the run), and the syncer sends it the result.

The *config* is the user's training configuration, written for one machine. The run averages the
work of M sites, each of which has 1/b of the config's batch. So a site takes b/M of the config's
steps, and the model would only move b/M as far. On the other hand, a smaller batch is noisier,
which calls for a lower learning rate. Every site therefore multiplies its learning rate by

    factor = max(1, (1 - outer momentum) * M) / sqrt(b),    M = 1 / sum(share ** 2)

The outer momentum carries the model the rest of the way. A site's share is its part of the trusted
sites' tokens, which makes M the *effective* number of sites. With a momentum of 0.3:

    tokens per second      M     b = 1   b = 4
    1, 1, 1, 1             4.0   2.8     1.4
    1, 1, 1, and one away  3.0   2.1     1.05
    8, 1, 1, 1             1.8   1.3     0.65    the fast site takes most of the steps anyway
    1, and three away      1.0   1       0.5

Adam's beta1 is raised to the power M/b, so that its average spans the same part of the run.

The formula is only used for fine-tunes, and with optimizers for which it has been measured. For a
new model, the syncer enlarges the merges instead, and the sites only raise Adam's beta2 to the
power 1/b (docs/decisions/recipe.md).
"""

from __future__ import annotations

import math

from atoll.core.job import PLACEHOLDER_RULES
from atoll.core.method.interface import MemberView, Recorder
from atoll.core.scaling import FINE_TUNE, NEW_MODEL, Scaling
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import AWAY, INITIAL, TRAINING
from atoll.core.workload import extent, loop_orders, loops, share_weights, shares, slices
from atoll.core.workload.state import WorkloadState

MOST_SITES = 8
"""More sites don't raise the factor further, because nothing larger has been measured."""
NOTICEABLE = 1.1
"""The factor only changes by this ratio or more. Step times jitter, and sites log each change."""
EVERY_S = 1.0
"""How often the factor is computed again."""


def update(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, out: Recorder
) -> None:
    """Refresh the workload's record of how the run is scaled, and notify the sites of changes."""
    state.scaled_s = state.view.now_s  # the time of this call; the next is due `EVERY_S` later
    if state.view.phase not in (INITIAL, TRAINING):
        return
    # The run's expected steps and merges. They don't affect the factor, but are refreshed with it,
    # for the warning that a run is too short.
    state.extent = extent.expected(state, settings, run)
    was_scaled = state.is_scaled
    state.is_scaled = _does_formula_apply(state, run)
    if state.is_scaled != was_scaled:
        out.notify(state.view.roster.members)
    old, new = state.rate_factor, _whole_batch_factor(state, settings, run)
    is_close = max(old, new) < NOTICEABLE * min(old, new)
    is_estimate = new != 1 and run.rate_factor == "auto"  # otherwise even a small change applies
    if new == old or (is_close and is_estimate):
        return
    state.rate_factor = new
    out.notify(state.view.roster.members)


def of_member(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings, member: MemberView
) -> Scaling:
    """How one site scales its optimizer: the run's factor, adjusted for that site's batch."""
    plan = state.plan_of(member)
    is_automatic = run.rate_factor == "auto"  # otherwise the run file has fixed the factor
    division = _batch_division(state, run, member)  # b in the formula

    # First the factor for b = 1, and the M for which it stands.
    factor = state.rate_factor
    factor_per_site = 1 - state.outer_momentum
    has_batch_placeholder = plan.assignment.batch == "marked"  # `{batch:N}` in the site's command
    if is_automatic and has_batch_placeholder and plan.assignment.ends_itself:
        # The placeholder has divided this script's batch by b, but the script still takes all the
        # config's steps. It only does a b-th of the job, so M counts as at most b.
        factor = min(factor, max(1.0, factor_per_site * division))
    num_sites = factor / factor_per_site if factor > 1 else 1.0  # the formula, solved for M

    # Then the adjustments for b.
    if is_automatic and state.is_scaled:
        # The formula's sqrt(b) is for Adam. With SGD, the factor is divided by b instead.
        is_sgd = plan.job.optimizer == "sgd"
        factor = round(factor / (division if is_sgd else math.sqrt(division)), 2)
    beta1_power = round(max(1.0, num_sites / division), 1)
    beta2_power = round(1 / division, 3) if state.trains_new_model else 1.0
    # A script that started late may not use a higher learning rate than those that were on time.
    limit = loop_orders.learning_rate_limit(state, settings, run, member)
    return Scaling(
        rate_factor=factor,
        momentum_power=beta1_power,
        learning_rate_limit=limit,
        beta2_power=beta2_power,
        is_new_model=state.trains_new_model,
    )


def _batch_division(state: WorkloadState, run: RunSettings, member: MemberView) -> float:
    """b: how many times smaller this site's batch is than the config's.

    In a *sliced* run (`slices.py`), each site trains on a fraction of every batch. All sites then
    use the same b, the effective number of slices: 2 for two halves, and 1.6 for 3/4 and 1/4.
    """
    is_sliced = member.name in state.sites and loops.kind_of(state, run) == "sliced"
    slicing = slices.next_slicing(state, state.sites[member.name].seat) if is_sliced else None
    if slicing is None:
        return state.plan_of(member).assignment.division
    sizes = [part.size for part in slicing.slices.values()]
    return math.fsum(sizes) / math.fsum(size**2 for size in sizes)


def _whole_batch_factor(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> float:
    """The formula's value for b = 1, or the fixed factor from the run file."""
    if run.rate_factor != "auto":
        return run.rate_factor
    if not state.is_scaled:
        return 1.0
    num_sites = min(MOST_SITES, _effective_sites(state, settings, run))
    return max(1.0, round((1 - state.outer_momentum) * num_sites, 1))


def _does_formula_apply(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the run is a fine-tune of a kind for which the formula has been measured."""
    if not state.first_training_kind or state.trains_new_model:  # unknown, or not a fine-tune
        return False
    # `{batch:N}` or `{length:N}` in a site's command divides its batch or its number of steps.
    has_placeholders = any(
        state.plan_of(member).assignment.batch in PLACEHOLDER_RULES
        for member in state.view.trusted()
    )
    # Whether each site runs a script to its end, on its own data or on a duplicate of the others'.
    runs_whole_scripts = loops.kind_of(state, run) in ("own", "duplicate")
    if runs_whole_scripts and not has_placeholders:
        return False  # each site takes all of the config's steps, on whole batches
    # A later site may say NEW_MODEL, but its weights have been replaced with the run's.
    return all(
        state.life_of(member).training_kind in (FINE_TUNE, NEW_MODEL)
        for member in state.view.trusted()
    )


def _effective_sites(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float:
    """M: the number of equal sites that would average their work as much as the trusted ones do."""
    if shares.sites_with_shares(state, run):
        # Each dataset has a set share of a merge, whatever its tokens. A step then weighs 1/M.
        return 1 / share_weights.step_weight(state, settings, run)
    members = [member for member in state.view.trusted() if _is_contributing(state, member)]
    speeds = [
        member.tokens_per_s for member in members if member.tokens and member.step and member.step_s
    ]
    # A site that has no step time yet, and no old versions left to download, is about to take its
    # first steps. It counts like the average site.
    starting = [member for member in members if not member.step_s and not member.report.backlog]
    mean_speed = math.fsum(speeds) / len(speeds) if speeds else 1.0
    speeds += [mean_speed] * len(starting)
    total_speed = math.fsum(speeds)
    return 1 / math.fsum((speed / total_speed) ** 2 for speed in speeds) if speeds else 1.0


def _is_contributing(state: WorkloadState, member: MemberView) -> bool:
    """Whether merges can expect work from this site. A pause for an evaluation doesn't matter."""
    is_link_too_slow = member.name in state.view.interval.too_slow
    has_trained_its_part = member.name in state.resting
    return member.state != AWAY and not is_link_too_slow and not has_trained_its_part
