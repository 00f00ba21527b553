"""Each site's data counts by its share, whatever the site's speed.

Normally work counts by tokens (`weights.py`). That is right if all sites read the same kind
of data. But if a has the cats and b the dogs, and b is six times slower, the model only learns
cats. So if the data is non-IID (`iid.py`, or `data` in the run file), there is one rule:

    **No data's counted steps may run more than a round ahead of those of any other data.**

Steps beyond that don't count: the work is scaled by counted steps / steps. Every counted row has
the same weight, and only counted steps use up the budget. Sites that don't say how many rows a step
reads count alike. An example with equal shares and batches, equal losses and H = 24, in which a is
already a round ahead:

    steps of a, b   counted   the merge takes
    24, 24          24, 24    1/2 of a's work + 1/2 of b's    equal speeds: the plain mean
    24, 4           4, 4      4/24 of a's work + all of b's   b is six times slower
    24, none        0         nothing                         b is late or away: merging is paused
    24, 8           8, 8      8/24 of a's work + all of b's   b's late work arrives

So the run takes as long as its slowest data needs. Learners notice nothing. They keep training, and
an install subtracts their pseudo-gradient as it was sent, which also removes the part that didn't
count. If that part stayed, it would pile up, and the run would diverge.

**Shares** come from the run file, or else from the sizes of the data sets if all are known, or else
they are equal. With shares of 3 to 1, a may take three steps for each of b's. Sites with the same
fingerprint have one share together, and stand in for each other. A site keeps its share while it is
missing. Guests have none: they get the same part of a merge as otherwise (`guests.py`).

**Data that is behind** when the rule comes into force, or when the last of the M sites joins, still
gets its share of the budget. If a has used 200 of 400 steps alone, the run grows to 600. For a site
that the run no longer waited for, it only does so if the user has declared that site's data.

**While some data is away**, nobody may gain a lead: one round that nobody opposes can undo a site's
classes. If merging is paused like that for `max_held_s`, the run is suspended (`verdict.py`).

**Data that the model fits badly gets more say.** Adam makes all sites' steps equally long, so a
merge is a vote, and the largest share wins every conflict. A site's work is therefore also weighted
by the square of its recent loss, up to `MOST_BOOST` times. Shares from the run file stay exact.

**A length in epochs** asks for each site's own data to be read that often. So if the epochs add
up, the rule applies from the start. But the data may be shards of one corpus, so until it turns
out to be non-IID, only the sites whose work is arriving have shares, and merging never pauses.

**Before a site has shown its data**, nobody knows whether it is IID. Then merging goes on without a
site that is away. But the others may use only half of the budget, for up to `max_away_s` after the
last new site has joined, or they could finish a short run while it is loading its model. They stop
there, because work beyond it would make the run longer than its config. Once two sites have shown
the same kind of data, the others are assumed to have it too.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TypedDict

from atoll.core.effects import Merge, MergeTerm
from atoll.core.method.interface import FragmentView, Weighed
from atoll.core.plans import Plan
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import BUSY, LIVE, TRAINING
from atoll.core.wording import enumerated
from atoll.core.workload.iid import RECENT, mean_of
from atoll.core.workload.state import UNNAMED, TrustedSite, WorkloadState

NOT_JOINED = ""
"""Stands for the data of sites that the run file expects, but that haven't joined."""
SHOWN_STEPS = 8
"""After this many steps, the losses show if a site's data is very different."""
MOST_BOOST = 16.0
"""Work with the highest loss counts at most this many times as much as other work. A high loss may
also mean wrong labels."""
BAD_FIT_TIMES, BAD_FIT_GAP = 2.0, 0.4
"""The status mentions a site whose loss exceeds the lowest one by both of these."""
NEGLIGIBLE = 0.05
"""The run doesn't grow by less than this share of its length."""
WORTH_TELLING = 1.5
"""The status names the slowest data if shares make the run this many times as long."""
HALF_KEPT = (
    "half of the budget is kept for up to {:g} s, for a site that hasn't shown its data yet. If no "
    'such site will come, start runs with a lower M, or with [run] data = "iid"'
)


def expected(state: WorkloadState) -> dict[str, TrustedSite]:
    """The trusted sites that take part or are missing."""
    names = [*state.view.roster.members, *state.missing]
    return {name: state.sites[name] for name in sorted(names) if name in state.sites}


def data_of(name: str, site: TrustedSite, run: RunSettings) -> str:
    """What tells this site's data from others: its fingerprint, or else the site's name."""
    return f"#{site.fingerprint}" if site.fingerprint and name not in run.shares else name


def is_open(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the data may still turn out to be non-IID."""
    return run.distribution == "auto" and not state.non_iid_why


def are_in_force(state: WorkloadState, run: RunSettings) -> bool:
    """Whether work counts by shares."""
    return run.distribution == "non-iid" or (run.distribution == "auto" and bool(state.non_iid_why))


def sharing(state: WorkloadState, run: RunSettings) -> dict[str, TrustedSite]:
    """The sites whose data counts by shares now. Empty if work counts by tokens."""
    if are_in_force(state, run):
        return expected(state)
    sites = {
        member.name: state.sites[member.name]
        for member in state.view.roster.live()
        if member.name in state.sites
        and member.name not in state.view.interval.too_slow
        and state.view.now_s < member.merged_s + run.max_away_s
    }
    counts_epochs = all(site.plan and site.plan.job.epochs for site in sites.values())
    datasets = {site.plan.dataset.id for site in sites.values() if site.plan}
    has_own_data = state.length.adds_up and len(datasets) > 1
    return sites if is_open(state, run) and counts_epochs and has_own_data else {}


def _sharing_data(state: WorkloadState, run: RunSettings) -> dict[str, str]:
    """`data_of` each site that is `sharing`."""
    return {name: data_of(name, site, run) for name, site in sharing(state, run).items()}


def shares_of(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> dict[str, float]:
    """The share of each data set that has one. They add up to 1."""
    return _shares_among(sharing(state, run), state, settings, run)


def _shares_among(
    sites: dict[str, TrustedSite],
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
) -> dict[str, float]:
    by_size = not run.shares and all(site.rows for site in sites.values())
    sizes = {
        data_of(name, site, run): site.rows if by_size else run.shares.get(name, 1.0)
        for name, site in sites.items()
    }
    if run.distribution == "non-iid" and state.num_to_come(settings.M):
        sizes[NOT_JOINED] = max(sizes.values(), default=1.0)
    whole = math.fsum(sizes.values())
    return {data: size / whole for data, size in sizes.items()}


def absent(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """The sites whose data has a share and still needs training, but is at no site that is here."""
    data = _sharing_data(state, run)
    names_here = (*state.view.roster.names(LIVE), *state.view.roster.names(BUSY), *state.resting)
    here = {data.get(name) for name in names_here}
    names = [name for name in data if data[name] not in here]
    if NOT_JOINED in shares_of(state, settings, run):
        names.append(UNNAMED)
    return names


def counted(
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
    fragment: FragmentView,
    terms: Sequence[MergeTerm],
) -> Weighed:
    """Apply the rule to a merge. Returns its pseudo-gradients, and the fragment's new leads.

    A *lead* says how far some data is ahead of the last, in steps of the data with the largest
    share. In that unit it stays within a round when sites come and go.
    """
    shares = shares_of(state, settings, run)
    data = _sharing_data(state, run)
    ours = [term for term in terms if term.learner in data]
    if not ours:
        return Weighed(tuple(terms), tuple(fragment.leads.items()))
    before = {source: fragment.leads.get(source, 0.0) for source in shares}
    offered, largest = dict.fromkeys(shares, 0.0), max(shares.values())
    for term in ours:
        source = data[term.learner]
        steps = term.pseudo_gradient.steps * _relative_size(state, term.learner)
        offered[source] += steps * term.scale * largest / shares[source]
    trained = {data.get(name) for name in state.resting}  # nobody has to wait for that data
    last = min(
        (before[source] + offered[source] for source in shares if source not in trained),
        default=max(before[source] + offered[source] for source in shares),
    )
    longest_lead = settings.interval_steps(fragment.version, fragment.needed_steps)
    limit = last + (0 if absent(state, settings, run) else longest_lead)
    gained = {source: min(offered[source], max(0.0, limit - before[source])) for source in shares}

    per_step, boosts = step_weight(state, settings, run), _boosts(state, run, shares)
    # Together the trusted ones keep their weight, so the guests' share of the merge is unchanged.
    weight = math.fsum(term.weight for term in ours) / len(ours)

    def scaled(term: MergeTerm) -> MergeTerm:
        source = data.get(term.learner)
        if source is None:  # a guest, or a site without a share for now
            return term
        counts = gained[source] / offered[source]
        wanted = counts * per_step * boosts[source] * _relative_size(state, term.learner)
        scale = term.scale * min(1.0, wanted) * len(ours)
        return replace(term, weight=weight, scale=scale, counts=counts)

    leads = tuple((source, max(0.0, before[source] + gained[source] - last)) for source in shares)
    return Weighed(tuple(map(scaled, terms)), leads)


def _relative_size(state: WorkloadState, name: str) -> float:
    """A site's step as a share of the largest. All steps in this file are of that size."""
    return state.length.size_of(state.sites[name].step_size) / state.length.size_of(0)


def _boosts(state: WorkloadState, run: RunSettings, shares: dict[str, float]) -> dict[str, float]:
    """A factor for each data's work, from its recent loss. Over the shares, they average 1."""
    losses = {
        data_of(name, site, run): site.losses.recent for name, site in expected(state).items()
    }
    are_known = all(0 < losses.get(data, 0) < math.inf for data in shares)
    if run.shares or not (are_known and are_in_force(state, run)):
        return dict.fromkeys(shares, 1.0)
    highest = max(losses.values())
    boosts = {data: max(1 / MOST_BOOST, (losses[data] / highest) ** 2) for data in shares}
    mean = math.fsum(shares[data] * boosts[data] for data in shares)
    return {data: boost / mean for data, boost in boosts.items()}


def step_weight(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float:
    """The weight of a counted step: 1/M with equal shares and speeds.

    It is larger if some sites are slow, so that the model moves as far as the sites do on average.
    But no data ever gets more than the mean of its sites' work, which would amplify their noise.
    """
    shares = shares_of(state, settings, run)
    data = _sharing_data(state, run)
    speeds = _speeds(state, run)
    slowest = min(speeds.get(source, 0.0) / share for source, share in shares.items())
    faster = math.fsum(speeds.values()) / slowest if slowest else 1.0
    most_sites_with_same_data = max(Counter(data.values()).values())
    return min(max(shares.values()) * faster, 1 / most_sites_with_same_data)


def _speeds(state: WorkloadState, run: RunSettings) -> dict[str, float]:
    """The steps per second on each data that has a share, and is being trained on."""
    data = _sharing_data(state, run)
    speeds: dict[str, float] = {}
    for member in state.view.roster.live():
        if member.name in data and member.step_s:
            source = data[member.name]
            speed = _relative_size(state, member.name) / member.step_s
            speeds[source] = speeds.get(source, 0.0) + speed
    return speeds


def is_half_reached(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> bool:
    """Whether the rest of the budget is kept for sites that haven't shown their data."""
    if run.distribution != "auto" or state.view.now_s >= state.view.new_site_s + run.max_away_s:
        return False
    if state.length.ends_with_loops(run):  # they can't be stopped
        return False
    if not 0 < state.length.total(run) // 2 <= state.progress or state.given_up:
        return False
    shown = have_shown_data(state, settings, run)
    if is_open(state, run) and _look_iid(state, shown):
        return False
    if state.num_to_come(settings.M):
        return True
    sites = expected(state).items()
    data_shown = {data_of(name, site, run) for name, site in sites if name in shown}
    is_too_early = any(data_of(name, site, run) not in data_shown for name, site in sites)
    # Sites beyond M aren't waited for.
    return (
        is_open(state, run)
        and len(sites) > 1
        and is_too_early
        and len(state.view.processes) <= settings.M
    )


def have_shown_data(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> list[str]:
    """The sites that have taken enough steps for their losses to show non-IID data."""
    batches = [
        member.tokens / member.step for member in state.view.roster.everybody() if member.step
    ]
    step_size = max([1.0, *batches]) if run.unit == "tokens" else state.length.size_of(0)
    length = state.length.total(run) / step_size
    enough = min(SHOWN_STEPS, length / (4 * settings.M))  # fewer in a tiny run
    steps = {member.name: member.own_steps for member in state.view.trusted()}
    sites = expected(state).items()
    return [name for name, site in sites if max(site.steps, steps.get(name, 0)) >= enough]


def _look_iid(state: WorkloadState, shown: list[str]) -> bool:
    """Whether two sites have shown their data, and nothing suggests that any is different."""
    sites = expected(state)
    known = [name for name, site in sites.items() if site.fingerprint or name in shown]
    return len(known) > 1 and len({site.fingerprint for site in sites.values()}) == 1


def extra(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> int:
    """How much longer than its budget the run has to be, for all data to get its share."""
    shares = _shares_among(expected(state), state, settings, run)
    steps = _by_data(state, run, lambda site: site.counted * state.length.size_of(site.step_size))
    whole = math.fsum(steps.values())
    if (
        state.view.phase != TRAINING
        or state.view.proposed
        or not whole
        or state.length.ends_with_loops(run)
    ):
        return state.length.extra
    sites = expected(state).items()
    if not all(state.length.may_grow_for(name, site.plan, run) for name, site in sites):
        return state.length.extra
    balanced = min(count / shares[data] for data, count in steps.items())
    ahead = round(state.view.spent * (1 - balanced / whole))
    return (
        ahead
        if ahead > state.length.extra + NEGLIGIBLE * state.length.total(run)
        else state.length.extra
    )


def _by_data(
    state: WorkloadState, run: RunSettings, of: Callable[[TrustedSite], float]
) -> dict[str, float]:
    """A figure of the expected sites, added up over those with the same data."""
    found: dict[str, float] = {}
    for name, site in expected(state).items():
        data = data_of(name, site, run)
        found[data] = found.get(data, 0.0) + of(site)
    return found


def watch(state: WorkloadState, run: RunSettings, cosines: Iterable[tuple[str, float]]) -> str:
    """Note how the work in a merge agreed. Returns a sign of non-IID data, if there is one."""
    sites = expected(state)
    data = {name: data_of(name, site, run) for name, site in sites.items()}
    here = {
        member.name: sites[member.name].signs
        for member in state.view.roster.live()
        if member.name in sites
    }
    losses = [(signs.loss, name) for name, signs in here.items()]
    state.lowest_loss, lowest = min(losses, default=(math.inf, ""))
    if len(set(data.values())) < 2:
        return ""  # all sites have the same data
    for name, cosine in cosines:
        if name not in here:
            continue
        signs = here[name]
        if signs.opposes(cosine):
            return f"the work of {name} opposes that of the others"
        is_other = data[name] != data[lowest]
        if is_other and signs.is_far_above(here[lowest], state.view.spent, state.length.total(run)):
            return (
                f"the loss is {signs.loss:.3g} at {name}, but {state.lowest_loss:.3g} at {lowest}"
            )
    return ""


def tally(state: WorkloadState, run: RunSettings, merge: Merge, spent_before: int) -> None:
    """Count each site's steps in a new version. After a rollback, they are only estimates."""
    if merge.is_rollback and spent_before:
        for site in state.sites.values():
            site.steps *= state.view.spent / spent_before
            site.counted *= state.view.spent / spent_before
            site.work *= state.view.spent / spent_before
    for term in merge.terms:
        if term.learner not in state.sites:
            continue
        site = state.sites[term.learner]
        if term.counts:
            share = run.share_of_fragment(merge.fragment, len(state.view.fragments))
            site.steps += share * term.pseudo_gradient.steps
            site.counted += share * term.pseudo_gradient.steps * term.counts


# ---------------------------------------------------------------- for people


def share_counted(state: WorkloadState) -> float:
    """How much of the merged work has counted."""
    steps = math.fsum(site.steps for site in state.sites.values())
    return math.fsum(site.counted for site in state.sites.values()) / steps if steps else 1.0


def choice(state: WorkloadState, run: RunSettings) -> str:
    """How work counts in this run, and why."""
    if are_in_force(state, run):
        why = "as set in the run file"
        if run.distribution == "auto":
            why = f'{state.non_iid_why} ([run] data = "iid" overrules this)'
        return f"the sites' data is non-IID, so each counts by its share, whatever its speed: {why}"
    if sharing(state, run):
        return (
            "the config counts epochs over each site's own data, so each counts by its size, "
            'whatever its speed ([run] data = "iid" overrules this)'
        )
    sites = expected(state)
    data_sets = {data_of(name, site, run) for name, site in sites.items()}
    if run.distribution == "iid":
        why = "the run hands it out" if run.shared_items else "as set in the run file"
    elif len(sites) > 1 and len(data_sets) == 1:
        why = "its fingerprints are the same"
    else:
        why = 'nothing shows otherwise ([run] data = "non-iid" overrules this)'
    return f"the sites' data is IID, so work counts by tokens: {why}"


def _step_times_s(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> dict[str, float]:
    """For each data, the time of its part of one step of the run. Empty unless all are known."""
    shares, speeds = shares_of(state, settings, run), _speeds(state, run)
    if speeds.keys() != shares.keys() or state.view.phase != TRAINING:
        return {}
    return {data: shares[data] / speeds[data] for data in shares}


def left_s(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> float | None:
    """How long the slowest data still needs, if work counts by shares and the budget by steps."""
    times_s = _step_times_s(state, settings, run)
    if not times_s or run.unit != "steps":
        return None
    return (
        max(0, state.length.total(run) - state.progress)
        / state.length.size_of(0)
        * max(times_s.values())
    )


def slowed_by(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> str:
    """Whose data makes the run much longer than its sites' speeds would, if anybody's does."""
    times_s = _step_times_s(state, settings, run)
    if not times_s:
        return ""
    slowest = max(times_s, key=times_s.__getitem__)
    if times_s[slowest] * math.fsum(_speeds(state, run).values()) < WORTH_TELLING:
        return ""
    who = enumerated([name for name, data in _sharing_data(state, run).items() if data == slowest])
    share = shares_of(state, settings, run)[slowest]
    return f"the data of {who} sets the run's pace: its share of {share:.0%} takes longest to read"


def bad_fit(state: WorkloadState, run: RunSettings) -> str:
    """A warning if the model fits one site's own data much worse than another's."""
    sites = {
        name: site for name, site in expected(state).items() if len(site.losses.losses) == RECENT
    }
    if run.distribution == "iid" or len({data_of(name, sites[name], run) for name in sites}) < 2:
        return ""
    losses = {name: mean_of(site.losses.losses) for name, site in sites.items()}
    best, worst = min(losses, key=losses.__getitem__), max(losses, key=losses.__getitem__)
    low, high = losses[best], losses[worst]
    if high < max(BAD_FIT_TIMES * low, low + BAD_FIT_GAP):
        return ""
    fix = "train for longer" if are_in_force(state, run) else 'set [run] data = "non-iid"'
    return (
        f"the data of {worst} may not be learned: its loss is {high:.2g}, but {low:.2g} at {best}. "
        f"Check the model on that data, and if it is weak, {fix}"
    )


def behind(state: WorkloadState, run: RunSettings, fragment: FragmentView) -> list[str]:
    """The sites whose data the others may not run far ahead of."""
    last = min(fragment.leads.values(), default=0.0)
    data = _sharing_data(state, run)
    return [name for name in data if fragment.leads.get(data[name], last) <= last]


class Seen(TypedDict):
    """How much of a site's work is in the model."""

    data: str
    """The same for sites that have the same data set."""
    steps: float
    counted: float
    """The steps, less the part that ran too far ahead."""
    passes: float
    """Over the data set, by the counted steps. 0 if that is unknown."""
    share: float
    """That of the data set. 0 if work counts by tokens."""


def seen(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> dict[str, Seen]:
    """For each site, unless the run hands out the data."""
    if run.shared_items:
        return {}
    shares = shares_of(state, settings, run)
    found = {}
    for name, site in sorted(state.sites.items()):
        data, plan = data_of(name, site, run), site.plan or Plan()
        size = state.length.size_of(site.step_size) / state.length.config_step_size
        if site.counted and run.unit == "steps":  # its steps may have had slices of their batches
            size = site.work / site.counted / state.length.config_step_size
        found[name] = Seen(
            data=data,
            steps=site.steps * size,
            counted=site.counted * size,
            passes=site.counted * plan.job.epochs / max(1, plan.assignment.steps),
            share=shares.get(data, 0.0),
        )
    return found
