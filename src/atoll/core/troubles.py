"""What can go wrong with a site during a run, and the message for each trouble."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from atoll.core import problems
from atoll.core.explain import BY_HAND, explain
from atoll.core.reasons import OLD_COPY
from atoll.core.wording import enumerated

MISCOUNTED = "miscounted"
DISPUTED, OUTLIER, UNSENT, LOSSY = "disputed", "outlier", "unsent", "lossy"
UNMERGED, MISSING, ANOTHER_MODEL = "unmerged", "missing", "another_model"
TOO_SLOW, ALL_MISSING = "too_slow", "all_missing"

SMALL_MTU = "a tunnel or VPN with a smaller MTU: try `ip link set dev DEVICE mtu 1280`"
CAUSES = {
    OLD_COPY: "{who} saw versions that this syncer doesn't have, so one of the two has an old copy "
    "of the run. If it is the syncer, start it from the other copy. If the syncer's copy is the "
    "one to keep, such as a restored backup, restart {who}",
    DISPUTED: "more than one site is called {who}, and only the first one can join. Give each "
    "its own name (--name, or atoll.join(name=...)), or stop the first one",
    OUTLIER: "work from {who} is out of line with the rest, so almost none of it is merged. "
    "Check the GPU, learning rate and data there. A guest with unusual data needs an invite with "
    "`--role trusted`",
    MISCOUNTED: "no work is being merged from {who}",
    ANOTHER_MODEL: "can't join: {who}",
    UNSENT: "no work is being merged from {who}, because its transfers are stuck. Unless the "
    f"syncer reports trouble, large packets are being dropped, usually by {SMALL_MTU} there",
    LOSSY: "the link to {who} is losing more than one packet in ten, so work arrives late or not "
    "at all. Check the cable, Wi-Fi or VPN there",
    TOO_SLOW: "the link of {who} is too slow to wait for, so little of its work may be merged. "
    "Give it a faster link, or stop it",
    UNMERGED: "little of the recent training of {who} has reached the model. See its log",
}
"""The message for each cause code whose advice is the same for every audience."""
TOLD = (UNSENT, LOSSY)
"""Problems that only the learner itself can see. It reports them to the syncer."""


def problem_at(code: str, sites: Mapping[str, str] | Sequence[str]) -> problems.Problem:
    """The problem for a cause at these sites. If `sites` is a mapping, its values are shown."""
    labels = tuple(sites.values() if isinstance(sites, Mapping) else sites)
    if code in (MISSING, ALL_MISSING):
        return problems.SitesMissing(tuple(sites), labels, can_remove=code == MISSING)
    return problems.SameForAll(CAUSES[code].format(who=enumerated(labels)))


def sentence(code: str, sites: Mapping[str, str] | Sequence[str]) -> str:
    """The message of `problem_at`, for a run that was started by hand."""
    return explain(problem_at(code, sites), BY_HAND)
