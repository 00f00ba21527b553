"""Each site's data counts by its share, whatever the site's speed.

Normally work counts by tokens (`contributions.py`). That is right if all sites read the same kind
of data. But if a has the cats and b the dogs, and b is six times slower, the model only learns
cats. So if the data is unlike (`likeness.py`, or `data` in the run file), there is one rule:

    **No data's counted steps may run more than a round ahead of those of any other data.**

Steps beyond that don't count: the work is scaled by counted steps / steps. Every counted step has
the same weight, whatever its batch size, and only counted steps use up the budget. An example with
equal shares and H = 24, in which a is already a round ahead:

    steps of a, b   counted   the merge takes
    24, 24          24, 24    1/2 of a's work + 1/2 of b's    equal speeds: the plain mean
    24, 4           4, 4      4/24 of a's work + all of b's   b is six times slower
    24, none        0         nothing                         b is late or away: the model is held
    24, 8           8, 8      8/24 of a's work + all of b's   b's late work arrives

So the run takes as long as its slowest data needs. Learners notice nothing. They keep training, and
an install subtracts their cut as it was sent, which also removes the part that didn't count. If
that part stayed, it would pile up, and the run would diverge.

**Shares** come from the run file, or else from the sizes of the data sets if all are known, or else
they are equal. With shares of 3 to 1, a may take three steps for each of b's. Sites with the same
fingerprint have one share together, and stand in for each other. A site keeps its share while it is
missing. Guests have none: they get the same part of a merge as otherwise (`guests.py`).

**Data that is behind** when the rule comes into force, or when the last of the M sites joins, still
gets its share of the budget. If a has used 200 of 400 steps alone, the run grows to 600.

**If the model is held** for `max_held_s`, the run ends with the model that it has.

**Before a site has shown its data**, nobody knows whether it is alike. Then nothing is held for a
site that is away. But the others may use only half of the budget, for up to `max_away_s` after the
last new site has joined, or they could finish a short run while it is loading its model. And while
a slow site's first work is being compared, the rule applies on trial: a short run would never make
up for the head start of the others.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace

from atoll.core.arithmetic import total
from atoll.core.effects import Contribution, Merge
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.likeness import MIN_COSINES
from atoll.core.syncer.state import TRAINING, Fragment, SyncerState, TrustedSite

NOT_JOINED = ""
"""Stands for the data of sites that the run file expects, but that haven't joined."""
SHOWN_STEPS = 8
"""After this many steps, the losses show if a site's data is very different."""
SLOW = 2.0
"""A site is slow if its steps take this many times as long as those of the fastest."""
NEGLIGIBLE = 0.05
"""The run doesn't grow by less than this share of its length."""
HALF_KEPT = (
    "half of the budget is kept for up to {:g} s, for a site that hasn't shown its data yet. If no "
    'such site will come, start runs with a lower M, or with [run] data = "alike"'
)


def expected(state: SyncerState) -> dict[str, TrustedSite]:
    """The trusted sites that take part or are missing."""
    names = [*state.roster.members, *state.missing]
    return {name: state.sites[name] for name in sorted(names) if name in state.sites}


def data_of(name: str, site: TrustedSite, run: RunSettings) -> str:
    """What tells this site's data from others: its fingerprint, or else the site's name."""
    return f"#{site.data}" if site.data and name not in run.shares else name


def is_open(state: SyncerState, run: RunSettings) -> bool:
    """Whether the data may still turn out to be unlike."""
    return run.likeness == "auto" and not state.unlike_why


def are_in_force(state: SyncerState, run: RunSettings) -> bool:
    """Whether work counts by shares."""
    return run.likeness == "unlike" or (run.likeness == "auto" and bool(state.unlike_why))


def are_on_trial(state: SyncerState, run: RunSettings) -> bool:
    """Whether work counts by shares for now, until a slow site's first work has been compared."""
    if not is_open(state, run):
        return False
    sites, live = expected(state), {each.name: each.pace_s for each in state.roster.live()}
    if not all(live.get(name) for name in sites):
        return False  # nothing is held for a site that is away
    fastest_s = min((live[name] for name in sites), default=0.0)
    is_early = state.now_s < state.new_site_s + run.max_away_s
    return any(
        site.signs.seems_opposed or (is_early and 0 < len(site.signs.cosines) < MIN_COSINES)
        for name, site in sites.items()
        if live[name] >= SLOW * fastest_s
    )


def shares_of(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> dict[str, float]:
    """The share of each expected data set. They add up to 1."""
    sites = expected(state)
    by_size = not run.shares and all(each.rows for each in sites.values())
    sizes = {
        data_of(name, each, run): each.rows if by_size else run.shares.get(name, 1.0)
        for name, each in sites.items()
    }
    if run.likeness == "unlike" and len(state.processes) < settings.M:
        sizes[NOT_JOINED] = max(sizes.values(), default=1.0)
    whole = math.fsum(sizes.values())
    return {data: size / whole for data, size in sizes.items()}


def counted(
    state: SyncerState,
    settings: ProtocolSettings,
    run: RunSettings,
    fragment: Fragment,
    contributions: list[Contribution],
) -> tuple[tuple[Contribution, ...], tuple[tuple[str, float], ...]]:
    """Apply the rule to a merge. Returns its contributions, and the fragment's new leads.

    A *lead* says how far some data is ahead of the last, in steps of the data with the largest
    share. In that unit it stays within a round when sites come and go.
    """
    shares = shares_of(state, settings, run)
    data = {name: data_of(name, site, run) for name, site in expected(state).items()}
    ours = [each for each in contributions if each.cut.id.learner in data]
    if not ours:
        return tuple(contributions), tuple(fragment.leads.items())
    before = {each: fragment.leads.get(each, 0.0) for each in shares}
    offered, largest = dict.fromkeys(shares, 0.0), max(shares.values())
    for each in ours:
        source = data[each.cut.id.learner]
        offered[source] += each.cut.steps * each.scale * largest / shares[source]
    last = min(before[each] + offered[each] for each in shares)
    limit = last + settings.period_steps(fragment.version, fragment.paced_steps)
    gained = {each: min(offered[each], max(0.0, limit - before[each])) for each in shares}

    per_step = step_weight(state, settings, run)
    # Together the trusted ones keep their weight, so the guests' share of the merge is unchanged.
    weight = math.fsum(each.weight for each in ours) / len(ours)

    def scaled(each: Contribution) -> Contribution:
        if (source := data.get(each.cut.id.learner)) is None:
            return each
        counts = gained[source] / offered[source]
        scale = each.scale * counts * per_step * len(ours)
        return replace(each, weight=weight, scale=scale, counts=counts)

    leads = tuple((each, max(0.0, before[each] + gained[each] - last)) for each in shares)
    return tuple(map(scaled, contributions)), leads


def step_weight(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> float:
    """The weight of a counted step: 1/M with equal shares and speeds.

    It is larger if some sites are slow, so that the model moves as far as the sites do on average.
    But no data ever gets more than the mean of its sites' work, which would amplify their noise.
    """
    shares = shares_of(state, settings, run)
    data = {name: data_of(name, site, run) for name, site in expected(state).items()}
    speeds = dict.fromkeys(shares, 0.0)
    for member in state.roster.live():
        if member.name in data and member.pace_s:
            speeds[data[member.name]] += 1 / member.pace_s
    slowest = min(speeds[each] / share for each, share in shares.items())
    faster = math.fsum(speeds.values()) / slowest if slowest else 1.0
    return min(max(shares.values()) * faster, 1 / max(Counter(data.values()).values()))


def keeps_half(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> bool:
    """Whether half of the budget is kept for sites that haven't shown their data."""
    if run.likeness != "auto" or state.now_s >= state.new_site_s + run.max_away_s:
        return False
    steps = _by_data(state, run, lambda site: site.steps).values()
    batches = [each.tokens / each.step for each in state.roster.everybody() if each.step]
    length = state.length(run) / (max([1.0, *batches]) if run.unit == "tokens" else 1)
    enough = min(SHOWN_STEPS, length / (4 * settings.M))  # fewer in a tiny run
    is_too_early = is_open(state, run) and len(steps) > 1 and min(steps) < enough
    return len(state.processes) < settings.M + is_too_early  # sites beyond M aren't waited for


def extra(state: SyncerState, settings: ProtocolSettings, run: RunSettings) -> int:
    """How much longer than its budget the run has to be, for all data to get its share."""
    shares, steps = shares_of(state, settings, run), _by_data(state, run, lambda site: site.counted)
    whole = math.fsum(steps.values())
    if state.phase != TRAINING or state.proposed or not whole:
        return state.extra
    balanced = min(count / shares[data] for data, count in steps.items())
    ahead = round(state.spent * (1 - balanced / whole))
    return ahead if ahead > state.extra + NEGLIGIBLE * state.length(run) else state.extra


def _by_data(
    state: SyncerState, run: RunSettings, of: Callable[[TrustedSite], float]
) -> dict[str, float]:
    """A figure of the expected sites, added up over those with the same data."""
    found: dict[str, float] = {}
    for name, site in expected(state).items():
        data = data_of(name, site, run)
        found[data] = found.get(data, 0.0) + of(site)
    return found


def watch(state: SyncerState, run: RunSettings, cosines: Iterable[tuple[str, float]]) -> str:
    """Note how the work in a merge agreed. Returns a sign of unlike data, if there is one."""
    sites = expected(state)
    data = {name: data_of(name, site, run) for name, site in sites.items()}
    here = {each.name: sites[each.name].signs for each in state.roster.live() if each.name in sites}
    losses = [(signs.loss, name) for name, signs in here.items()]
    state.lowest_loss, lowest = min(losses, default=(math.inf, ""))
    for name, cosine in cosines if len({*data.values()}) > 1 else ():
        if (signs := here.get(name)) is None:
            continue
        if signs.opposes(cosine):
            return f"the work of {name} opposes that of the others"
        is_other = data[name] != data[lowest]
        if is_other and signs.is_far_above(here[lowest], state.spent, state.length(run)):
            return (
                f"the loss is {signs.loss:.3g} at {name}, but {state.lowest_loss:.3g} at {lowest}"
            )
    return ""


def tally(state: SyncerState, run: RunSettings, merge: Merge, spent_before: int) -> None:
    """Count each site's steps in a new version. After a rollback, they are only estimates."""
    for each in state.sites.values() if merge.is_rollback and spent_before else ():
        each.steps *= state.spent / spent_before
        each.counted *= state.spent / spent_before
    sizes = run.fragment_sizes or (1,) * len(state.fragments)
    for work in merge.contributions:
        if work.counts and (site := state.sites.get(work.cut.id.learner)):
            steps = work.cut.steps * sizes[merge.fragment] / total(sizes)
            site.steps, site.counted = site.steps + steps, site.counted + steps * work.counts


# ---------------------------------------------------------------- for people


def choice(state: SyncerState, run: RunSettings) -> str:
    """How work counts in this run, and why."""
    if are_in_force(state, run):
        why = state.unlike_why + ' ([run] data = "alike" overrules this)'
        why = why if run.likeness == "auto" else "as set in the run file"
        return f"the sites' data is unlike, so each counts by its share, whatever its speed: {why}"
    if run.likeness == "alike":
        why = "as set in the run file" if run.data == "alike" else "the run hands it out"
    elif len(expected(state)) > len(_by_data(state, run, lambda site: 0.0)) == 1:
        why = "its fingerprints are the same"
    else:
        why = 'nothing shows otherwise ([run] data = "unlike" overrules this)'
    return f"the sites' data is alike, so work counts by tokens: {why}"


def behind(state: SyncerState, run: RunSettings, fragment: Fragment) -> list[str]:
    """The sites whose data the others may not run far ahead of."""
    last = min(fragment.leads.values(), default=0.0)
    names = [
        name
        for name, site in expected(state).items()
        if fragment.leads.get(data_of(name, site, run), last) <= last
    ]
    return names + ["a site that hasn't joined"] * (fragment.leads.get(NOT_JOINED) == last)


def seen(
    state: SyncerState, settings: ProtocolSettings, run: RunSettings
) -> dict[str, dict[str, float]]:
    """For each site with its own data: its `steps` in the model, how many are `counted`, the
    `passes` over its data that they make, and its data's `share`. 0 means unknown, or none.
    """
    shares = shares_of(state, settings, run) if are_in_force(state, run) else {}
    found = {}
    for name, site in () if run.dataset_items or run.num_streams else sorted(state.sites.items()):
        plan = state.plans.get(name)
        found[name] = {
            "steps": site.steps,
            "counted": site.counted,
            "passes": site.steps * plan.epochs / plan.steps if plan else 0.0,
            "share": shares.get(data_of(name, site, run), 0.0),
        }
    return found
