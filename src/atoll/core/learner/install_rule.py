"""Decides what happens to a learner's own work when it installs a new version of a fragment.

To *install* a version is to apply it to the learner's parameters. *Work* is what training has
changed since the previous install. The loop keeps training during a round, so there is always some.

An example with 100 tokens per step: after step 5 the learner uploads pseudo-gradient 1, with the
tokens 0 to 500, on top of version 0. Version 1 is installed after step 8. What happens to the 800
tokens depends on whether version 1 contains pseudo-gradient 1:

    contains it?  setting                  the fragment becomes      its tokens
    yes           receipt = "keep"         version 1 + the last 300  500 merged, 300 open
    no            unmerged = "carry"       version 1 + all 800       500 in flight, 300 open

Only the Decoupled DiLoCo paper's recipe has other settings:

    yes           receipt = "overwrite"    version 1                 500 merged, 300 dropped
    no            unmerged = "drop"        version 1                 500 in flight, 300 dropped

*In flight* means that the syncer has pseudo-gradient 1 and may still merge it into version 2.
*Open* means not sent yet. In the second row the next pseudo-gradient has all tokens from 0 on, so
it replaces number 1.
"""

from __future__ import annotations

from atoll.core import effects as fx
from atoll.core.ids import PseudoGradient
from atoll.core.learner.state import JOINING, Holding, LearnerState
from atoll.core.method.weights import scale_of
from atoll.core.reasons import Reason
from atoll.core.settings import ProtocolSettings

CARRIED = "carried"
"""The reason code of an install that keeps work which missed the merge (the second row above)."""
UNMERGED = "unmerged"
"""The reason code of an install that overwrites work which missed the merge (the last row)."""
TOO_OLD = "too_old"
"""The reason code of an install that overwrites work because it was carried for too long. Such work
would pull the model back to where it was long ago."""


def order_for(holding: Holding, state: LearnerState, settings: ProtocolSettings) -> fx.InstallOrder:
    """The order to install a fragment's downloaded version (`holding.fetched`).

    Its rule is "set" to overwrite the learner's unmerged work, or "keep" to preserve it.
    """
    merged = _merged_pseudo_gradient(holding)
    scale = 0.0  # how much of `merged` to subtract from the work that is kept
    if holding.base < 0 or state.phase == JOINING:  # there is no work to keep
        rule, code = "set", "joined"
    elif merged is not None and settings.receipt == "overwrite":
        rule, code = "set", "overwritten"
    elif merged is not None:
        rule, code = "keep", "merged"
        # Under "drop", an earlier install may have overwritten the merged work already.
        if holding.ledger.is_in_parameters(merged):
            scale = scale_of(merged, holding.merged_in - 1, settings)
    elif settings.unmerged == "drop":
        rule, code = "set", UNMERGED
    elif _is_too_old(holding, state, settings):
        rule, code = "set", TOO_OLD
    else:
        rule, code = "keep", CARRIED
    return fx.InstallOrder(
        fragment=holding.number,
        version=holding.fetched,
        rule=rule,
        merged_number=merged.id.number if merged is not None else 0,
        scale=scale,
        reason=Reason(code, f"version {holding.fetched} of fragment {holding.number}"),
    )


def _merged_pseudo_gradient(holding: Holding) -> PseudoGradient | None:
    """The learner's pseudo-gradient that is in the downloaded version, but not in the installed one
    (`holding.base`); None if there is none.
    """
    if holding.base < holding.merged_in <= holding.fetched:
        return holding.ledger.find(holding.merged_number)
    return None


def _is_too_old(holding: Holding, state: LearnerState, settings: ProtocolSettings) -> bool:
    """Whether to stop carrying work because it covers too many steps, and the syncer has refused it
    or would refuse it.

    The number of steps alone isn't enough. After an hour without a network, the learner's first
    pseudo-gradient may well be merged.
    """
    ledger = holding.ledger
    unmerged_steps = state.steps - ledger.origin_step
    if unmerged_steps <= settings.age_limit_steps(state.run.sync_interval):
        return False
    # `origin` is the token at which the unmerged work begins. If a pseudo-gradient began there too,
    # but none of the work is in flight any more, then the syncer has refused that pseudo-gradient.
    was_refused = holding.last_cut_origin == ledger.origin and not ledger.is_current_work_in_flight
    would_be_stale = holding.fetched - holding.base > settings.max_staleness
    return was_refused or would_be_stale
