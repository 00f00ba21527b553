"""Checks that one learner's state is consistent. The simulator and `atoll verify` both use this.

The state has a *holding* for each fragment (part of the model), with the installed version
(`base`), the newest announced version (`latest`), and a `ledger` that accounts for every trained
token. A *cut* computes a pseudo-gradient, at the boundary between two training steps.
"""

from __future__ import annotations

from atoll.core.learner.state import INSTALLED, OVER, READING, LearnerState


def check_learner(state: LearnerState) -> list[str]:
    """List the inconsistencies in a learner's state: in its tokens, versions and queues."""
    wrong: list[str] = []
    num_cuts = 0
    for holding in state.holdings:
        # Each trained token is exactly one of: merged, dropped, in flight, or not sent yet.
        unaccounted_tokens = holding.ledger.balance(state.tokens) if state.phase != OVER else 0
        if unaccounted_tokens:
            wrong.append(
                f"the ledger of fragment {holding.number} is off by {unaccounted_tokens} tokens"
            )
        # `origin` is the token at which the fragment's unmerged work begins.
        if holding.ledger.origin > state.tokens:
            wrong.append(f"fragment {holding.number} counts more tokens than were trained")
        # A learner may install its own initial weights as version 0 before that is announced.
        has_own_weights = holding.base == 0 and state.own_weights.status in (READING, INSTALLED)
        if holding.base > holding.latest and not has_own_weights:
            wrong.append(f"fragment {holding.number} holds a version that was never announced")
        if holding.cut is not None:
            num_cuts += 1
    if num_cuts > 2:
        wrong.append(f"{num_cuts} cuts are ordered for one boundary")
    # At most two uploads are queued, plus those in flight, which the syncer may want resent.
    num_in_flight = sum(len(holding.ledger.outstanding) for holding in state.holdings)
    if state.phase == "training" and len(state.transfers) + num_cuts > 2 + num_in_flight:
        wrong.append(f"{len(state.transfers)} uploads are queued")
    return wrong
