"""Weights a merge by the datasets' shares of the run (`shares.py`), and not by the sites' speeds.

If the sites have different kinds of data, the model would mostly learn the fastest site's. So each
dataset has a *share*: the fraction of the model's training that should come from it. A merge
averages the sites' *pseudo-gradients* (their changes to the weights), and `weigh` decides:

1. How many of a site's steps count (`_limit_leads`): no dataset may get more than one round's steps
   ahead of the slowest. Further steps are scaled away, and don't use up the run's length.
2. What a counted step weighs (`step_weight`), with more weight for data that the model fits badly
   (`_loss_boosts`).

An example with equal shares, batches and losses, and rounds of H = 24 steps, in which site a is
already one round ahead:

    steps of a, b   counted   the merge takes
    24, 24          24, 24    1/2 of a's work + 1/2 of b's    equal speeds: the plain mean
    24, 4           4, 4      4/24 of a's work + all of b's   b is six times slower
    24, none        0         nothing                         b is late or away: merging is paused

So the run takes as long as its slowest dataset needs. Fast sites don't wait. When they install the
next version, they subtract all the work that they sent, including the part that didn't count.

A *key* identifies a dataset (`shares.data_key`). Sites with the same dataset have the same key.
Steps of different sizes are made comparable by `relative_step_size`: one with half the samples of a
full step counts as half a step.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from atoll.core.effects import MergeTerm
from atoll.core.method.interface import FragmentView, Weighed
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.workload.shares import (
    absent_sites,
    data_key,
    data_keys,
    expected_sites,
    is_non_iid,
    relative_step_size,
    shares_of,
    speeds_by_data,
)
from atoll.core.workload.state import WorkloadState

MOST_BOOST = 16.0
"""The work with the highest loss counts at most this many times as much as other work. The limit
exists because a high loss may also mean wrong labels.
"""


def weigh(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    fragment: FragmentView,
    terms: Sequence[MergeTerm],
) -> Weighed:
    """Scale the terms of a merge (one for each pseudo-gradient) by the shares of their data.

    A merge is the mean of `term.scale` times each pseudo-gradient, weighted by `term.weight`. Here
    all weights become equal, and the scales carry the shares. A term arrives with a scale below 1
    if its work is discounted already, as after an outage, and keeps that factor.

    The result also has the fragment's new `leads`: how many steps each dataset is ahead of the
    slowest. They come back as `fragment.data_lead_steps` in its next merge.
    """
    key_by_site = data_keys(state, run)
    with_share = [term for term in terms if term.learner in key_by_site]
    if not with_share:  # the terms and the leads stay as they are
        return Weighed(tuple(terms), tuple(fragment.data_lead_steps.items()))
    shares = shares_of(state, settings, run)
    # Add up the steps that each dataset offers. A dataset with a third of the largest share needs
    # a third of the steps to keep up, so each of its steps is offered as three.
    offered = dict.fromkeys(shares, 0.0)
    largest_share = max(shares.values())
    for term in with_share:
        key = key_by_site[term.learner]
        steps = term.pseudo_gradient.steps * relative_step_size(state, term.learner)
        offered[key] += steps * term.scale * largest_share / shares[key]
    limited = _limit_leads(state, settings, run, fragment, offered)

    weight_per_step = step_weight(state, settings, run)
    boosts = _loss_boosts(state, run, shares)
    # These terms keep their total weight, so untrusted guests keep their part of the merge.
    weight = math.fsum(term.weight for term in with_share) / len(with_share)

    def scaled(term: MergeTerm) -> MergeTerm:
        key = key_by_site.get(term.learner)
        if key is None:  # a guest, or a site without a share for now
            return term
        fraction_counted = limited.counted[key] / offered[key]
        step_size = relative_step_size(state, term.learner)
        # The fraction of this pseudo-gradient that should be in the merge.
        wanted = fraction_counted * weight_per_step * boosts[key] * step_size
        # The merge takes the mean of these terms, so multiply by their number to get `wanted`.
        scale = term.scale * min(1.0, wanted) * len(with_share)
        return replace(term, weight=weight, scale=scale, counts=fraction_counted)

    return Weighed(tuple(map(scaled, terms)), tuple(limited.leads.items()))


class _Limited(NamedTuple):
    """The result of `_limit_leads`. Both fields are by `data_key`."""

    counted: dict[str, float]
    """How many of the offered steps count."""
    leads: dict[str, float]
    """How many steps each dataset is ahead of the slowest, after this merge."""


def _limit_leads(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    fragment: FragmentView,
    offered: dict[str, float],
) -> _Limited:
    """Count each dataset's `offered` steps until it is one round ahead of the slowest dataset.

    Steps are in units of the largest share: with shares of 3 to 1, one step on the smaller dataset
    is offered as three. With leads of 24 and 0, rounds of 24 steps, and offers of 24 and 4, the
    slowest dataset reaches 4. The limit is then 28, so 4 steps count for each.
    """
    old_leads = {key: fragment.data_lead_steps.get(key, 0.0) for key in offered}
    reachable = {key: old_leads[key] + offered[key] for key in offered}
    key_by_site = data_keys(state, run)
    # Resting sites have trained all that their data needs, so nobody waits for them.
    finished = {key_by_site.get(name) for name in state.resting}
    unfinished = [steps for key, steps in reachable.items() if key not in finished]
    slowest = min(unfinished, default=max(reachable.values()))
    round_steps = settings.interval_steps(fragment.version, fragment.needed_steps)
    # While all sites of a dataset are away, no lead may grow: a single round on only the other
    # datasets can make the model forget what it has learned from that one.
    limit = slowest + (0 if absent_sites(state, settings, run) else round_steps)
    counted = {key: min(offered[key], max(0.0, limit - old_leads[key])) for key in offered}
    leads = {key: max(0.0, old_leads[key] + counted[key] - slowest) for key in offered}
    return _Limited(counted, leads)


def _loss_boosts(
    state: WorkloadState, run: RunSettings, shares: dict[str, float]
) -> dict[str, float]:
    """A factor for each dataset's work, proportional to the square of its recent loss.

    Adam normalizes gradients, so a high loss doesn't make a site's steps any larger. Where the
    datasets pull in opposite directions, the largest share would always win. The boost gives more
    say to data that the model fits badly. Weighted by the shares, the factors average 1. Shares
    from the run file get no boost.
    """
    losses = {
        data_key(name, site, run): site.losses.recent
        for name, site in expected_sites(state).items()
    }
    are_known = all(0 < losses.get(key, 0) < math.inf for key in shares)
    if run.shares or not (are_known and is_non_iid(state, run)):
        return dict.fromkeys(shares, 1.0)
    highest = max(losses.values())
    boosts = {key: max(1 / MOST_BOOST, (losses[key] / highest) ** 2) for key in shares}
    mean = math.fsum(shares[key] * boosts[key] for key in shares)
    return {key: boost / mean for key, boost in boosts.items()}


def step_weight(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float:
    """The weight of a counted step in a merge: 1/M for M sites with equal shares and speeds.

    The weight is larger if some sites are slow, so that the model moves as far as the sites do on
    average. But no dataset gets more than the mean of its sites' work, because that would amplify
    their noise. With two datasets of equal shares, and one site for each:

        steps per second   counted per second   taken per counted   weight
        1 and 1            2                    1                   1/2
        3 and 1            2                    2                   1
        6 and 1            2                    3.5                 1, the limit
    """
    shares = shares_of(state, settings, run)
    key_by_site = data_keys(state, run)
    speeds = speeds_by_data(state, run)
    # The steps per second that count in the whole run, which the slowest dataset limits.
    counted_speed = min(speeds.get(key, 0.0) / share for key, share in shares.items())
    # How many steps the sites take for each that counts: 1 if no dataset is ahead.
    taken_per_counted = math.fsum(speeds.values()) / counted_speed if counted_speed else 1.0
    most_sites_with_same_data = max(Counter(key_by_site.values()).values())
    return min(max(shares.values()) * taken_per_counted, 1 / most_sites_with_same_data)
