"""Gives each dataset a *share* of the run, for when the sites' data is non-IID.

Normally a merge weights each site's work by its tokens (`method/weights.py`). That is right if all
sites read the same kind of data. But if site a has the cats, site b has the dogs, and b is six
times slower, the model only learns cats. With shares, speed no longer matters.
This file decides:

1. When shares apply (`sites_with_shares`): if the data is non-IID, by the run file or as detected
   in `iid.py`. They also apply if the config counts epochs over each site's own dataset.
2. How large they are (`shares_of`): as in the run file, or else by the datasets' sizes, or else
   equal. Sites with the same dataset have one share together. Guests (untrusted sites) have none.
3. Whether each share is being trained: which data is at no site that is here (`absent_sites`), and
   how fast the rest is trained (`speeds_by_data`).

A trusted site is in one of these situations:

    the site                                        `expected_sites`   `absent_sites`
    takes steps (LIVE)                              yes                no
    is connected, but takes no steps (BUSY)         yes                no
    was stopped with its part trained (resting)     yes                no
    is unreachable, or has left and is missed       yes                if its share has no site here
    hasn't joined yet                               no                 if a share is kept for it

`share_weights.py` applies the shares to each merge, `late_data.py` makes room for data that arrives
late, and `share_status.py` describes them to the user.
"""

from __future__ import annotations

import math

from atoll.core.method.interface import MemberView
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.states import BUSY, LIVE
from atoll.core.workload import arrivals
from atoll.core.workload.state import TrustedSite, WorkloadState

KEY_OF_DATA_TO_COME = ""
"""Stands in for the `data_key` of sites that the run file expects, but that haven't joined."""


def expected_sites(state: WorkloadState) -> dict[str, TrustedSite]:
    """The trusted sites that are members of the run, or are missing from it, by name."""
    names = [*state.view.roster.members, *state.missing]
    return {name: state.sites[name] for name in sorted(names) if name in state.sites}


def data_key(name: str, site: TrustedSite, run: RunSettings) -> str:
    """The key of a site's share: its dataset's fingerprint, or else the site's name.

    A site to which the run file gives a share always has its name as the key.
    """
    return f"#{site.fingerprint}" if site.fingerprint and name not in run.shares else name


def is_watching_for_non_iid(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the syncer is still watching for signs of non-IID data, and has seen none."""
    return run.distribution == "auto" and not state.non_iid_why


def is_non_iid(state: WorkloadState, run: RunSettings) -> bool:
    """Whether the data is known to be non-IID. Then a site keeps its share while it is missing."""
    return run.distribution == "non-iid" or (run.distribution == "auto" and bool(state.non_iid_why))


def sites_with_shares(state: WorkloadState, run: RunSettings) -> dict[str, TrustedSite]:
    """The sites whose work is weighted by shares now. Empty if work is weighted by tokens."""
    if is_non_iid(state, run):
        return expected_sites(state)
    if is_watching_for_non_iid(state, run):
        return _sites_with_shares_for_epochs(state, run)
    return {}  # the run file says that the data is IID


def _sites_with_shares_for_epochs(state: WorkloadState, run: RunSettings) -> dict[str, TrustedSite]:
    """The sites that get shares because their configs count epochs over different datasets.

    A length in epochs asks for each dataset to be read that often, which needs shares. But the
    datasets may be shards of one corpus, so merging isn't paused for an absent site: only the sites
    whose work is arriving have shares.
    """
    sites = {
        member.name: state.sites[member.name]
        for member in state.view.roster.live()
        if member.name in state.sites and _is_work_arriving(state, run, member)
    }
    counts_epochs = all(site.plan and site.plan.job.epochs for site in sites.values())
    datasets = {site.plan.dataset.id for site in sites.values() if site.plan}
    # The run's length has to add up the epochs over several datasets. It may include those of other
    # sites, so also check that these sites have more than one dataset to balance.
    needs_shares = counts_epochs and state.length.has_several_datasets and len(datasets) > 1
    return sites if needs_shares else {}


def _is_work_arriving(state: WorkloadState, run: RunSettings, member: MemberView) -> bool:
    """Whether a site's link keeps up with the rounds, and its work was merged recently.

    A site that has only just become live counts as merged then.
    """
    is_link_too_slow = member.name in state.view.interval.too_slow
    last_merged_at_s = member.merged_s
    return not is_link_too_slow and state.view.now_s < last_merged_at_s + run.max_away_s


def data_keys(state: WorkloadState, run: RunSettings) -> dict[str, str]:
    """The `data_key` of each site that has a share, by the site's name."""
    return {name: data_key(name, site, run) for name, site in sites_with_shares(state, run).items()}


def shares_of(
    state: WorkloadState, settings: ProtocolSettings, run: RunSettings
) -> dict[str, float]:
    """The current shares by `data_key`. They add up to 1, and are empty if no shares apply."""
    return shares_among(sites_with_shares(state, run), state, settings, run)


def shares_among(
    sites: dict[str, TrustedSite],
    state: WorkloadState,
    settings: ProtocolSettings,
    run: RunSettings,
) -> dict[str, float]:
    """The shares that these sites' datasets would have, by `data_key`."""
    by_size = not run.shares and all(site.dataset_samples for site in sites.values())
    sizes = {
        data_key(name, site, run): site.dataset_samples if by_size else run.shares.get(name, 1.0)
        for name, site in sites.items()
    }
    if run.distribution == "non-iid" and arrivals.num_to_come(state, settings.M):
        # Keep a share for the sites to come, so that merging waits for their data.
        sizes[KEY_OF_DATA_TO_COME] = max(sizes.values(), default=1.0)
    total_size = math.fsum(sizes.values())
    return {data: size / total_size for data, size in sizes.items()}


def absent_sites(state: WorkloadState, settings: ProtocolSettings, run: RunSettings) -> list[str]:
    """The sites whose data has a share and still needs training, but isn't at any present site."""
    keys = data_keys(state, run)
    names_here = (*state.view.roster.names(LIVE), *state.view.roster.names(BUSY), *state.resting)
    keys_here = {keys.get(name) for name in names_here}
    names = [name for name, key in keys.items() if key not in keys_here]
    if KEY_OF_DATA_TO_COME in shares_of(state, settings, run):
        names.append(arrivals.UNNAMED)  # the words "a site that hasn't joined", in place of a name
    return names


def relative_step_size(state: WorkloadState, name: str) -> float:
    """The samples in a site's step, relative to the largest step of the run's first sites.

    Multiplying by this makes the steps of sites with different batch sizes comparable.
    """
    return state.length.step_work(state.sites[name].step_size) / state.length.largest_step_work


def speeds_by_data(state: WorkloadState, run: RunSettings) -> dict[str, float]:
    """The steps per second on each dataset that has a share and a live site, by `data_key`."""
    keys = data_keys(state, run)
    speeds: dict[str, float] = {}
    for member in state.view.roster.live():
        if member.name in keys and member.step_s:
            key = keys[member.name]
            speed = relative_step_size(state, member.name) / member.step_s
            speeds[key] = speeds.get(key, 0.0) + speed
    return speeds
