"""What can be wrong with one site while the run continues, and the message for each case.

A *trouble* is a code such as `LOSSY` that lasts until its cause is gone. `syncer/causes.py` finds
the current troubles, and the run's status shows them as "degraded". In contrast, a `Reason`
explains a single decision. `problem_at` wraps a trouble in a `Problem`, so that `explain.py` can
word it like any other error.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from atoll.core import problems
from atoll.core.explain import BY_HAND, explain
from atoll.core.reasons import OLD_COPY
from atoll.core.wording import enumerated

DISPUTED = "disputed"
"""Several sites claim the same name."""
OUTLIER = "outlier"
"""A site's pseudo-gradients are very different from the other sites'."""
MISCOUNTED = "miscounted"
"""The syncer refuses a site's uploads because of the token counts that they claim."""
ANOTHER_MODEL = "another_model"
"""A site can't join, because its model isn't the run's."""
UNSENT = "unsent"
"""A site's transfers are stuck."""
LOSSY = "lossy"
"""A site's link loses many packets."""
TOO_SLOW = "too_slow"
"""A site's link is so slow that rounds don't wait for it."""
UNMERGED = "unmerged"
"""Little of a site's work is merged, and no trouble with its link explains that."""
MISSING = "missing"
"""Some expected sites aren't connected."""
ALL_MISSING = "all_missing"
"""All sites are missing."""

SMALL_MTU = "a tunnel or VPN with a smaller MTU: try `ip link set dev DEVICE mtu 1280`"
MESSAGES = {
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
"""The message for each trouble whose advice is the same for every audience. `{who}` becomes the
sites' labels."""
REPORTED_BY_LEARNER = (UNSENT, LOSSY)
"""Troubles that only the learner itself can see. It reports them to the syncer."""


def problem_at(code: str, sites: Mapping[str, str] | Sequence[str]) -> problems.Problem:
    """The problem for the trouble `code` at these sites.

    `sites` lists their names, or maps each name to a label with details for the message.
    """
    labels = tuple(sites.values() if isinstance(sites, Mapping) else sites)
    if code in (MISSING, ALL_MISSING):
        return problems.SitesMissing(tuple(sites), labels, can_remove=code == MISSING)
    return problems.SameForAll(MESSAGES[code].format(who=enumerated(labels)))


def sentence(code: str, sites: Mapping[str, str] | Sequence[str]) -> str:
    """The message for the trouble `code` at these sites, worded for a run started by hand."""
    return explain(problem_at(code, sites), BY_HAND)
