"""Computes one merge that the core has ordered, in three steps.

1. The mergers measure the norms and inner products of the pseudo-gradients.
2. `judge` turns these sums into a coefficient for each, so that an outlier counts less.
3. The mergers merge with these coefficients, and write an *increment*: the change to the weights.

This blocks, so the driver calls it on a worker thread. The new version doesn't take effect until
the driver has recorded it in the run's log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from atoll.common.store.log.chain import INCREMENT, Stored
from atoll.core import effects as fx
from atoll.syncer.global_parameters import GlobalParameters
from atoll.syncer.log_thread import LogThread
from atoll.syncer.merger.orders import MergeOrder, UploadTerm
from atoll.syncer.merger.pool import MergerPool
from atoll.tensors.settings import codec_of
from atoll.tensors.tiles import SAMPLES
from atoll.tensors.trust import judge
from atoll.tensors.trust_records import Claim, Verdict, WorkHistory

MAX_FULLY_MEASURED_NUMEL = 1 << 21
"""In fragments with more values than this, the agreement between pseudo-gradients is measured on a
subset of the values. Merges with a guest (an untrusted learner) are measured in full: it could hide
bad values in the rest.
"""


def compute_merge(
    order: fx.Merge,
    uploads: Mapping[str, int],
    parameters: GlobalParameters,
    mergers: MergerPool,
    history: WorkHistory,
    run_log: LogThread,
) -> tuple[Stored, Verdict]:
    """Return the increment's files, and how much each pseudo-gradient counted. Raises MergerFailed
    or MergerLost.

    `uploads` maps each pseudo-gradient's ID to the number under which the mergers hold it.
    `history` has the norms in earlier merges. `run_log` only provides an unused file name.
    """
    chain = parameters.chains[order.fragment]  # the files of the fragment's newest version
    merging = parameters.merging  # the merge rule and outer optimizer, chosen with version 0
    assert merging is not None and chain.version + 1 == order.version
    # The core may order a coarser codec than usual for this increment.
    codec = codec_of(order.coding, merging.settings.downlink_codec)
    settings = replace(merging.settings, downlink_codec=codec)
    outer = settings.outer.at(order.version)  # the outer optimizer's lr and momentum
    round_steps = parameters.settings.protocol.interval_steps(chain.version)
    claims = _claims_in(order, round_steps)
    upload_numbers = tuple(uploads[claim.name] for claim in claims)

    numel = parameters.layout.fragments[order.fragment].numel
    uses_subset = numel > MAX_FULLY_MEASURED_NUMEL and not any(claim.is_guest for claim in claims)
    # Each merge measures another of the `SAMPLES` subsets. None measures all values.
    subset = order.version % SAMPLES if uses_subset else None
    sums = mergers.measure(order.fragment, chain, upload_numbers, subset, outer.lr)
    verdict = judge(order.fragment, numel, claims, sums, history, outer)

    terms = tuple(
        UploadTerm(
            upload_numbers[row], verdict.parameters[row], verdict.buffers[row], claim.is_guest
        )
        for row, claim in enumerate(claims)
    )
    name = run_log.new_name(order.fragment, order.version, INCREMENT)
    stored = mergers.merge(MergeOrder(order.fragment, name, chain, terms, settings))
    return stored, verdict


def _claims_in(order: fx.Merge, round_steps: int) -> list[Claim]:
    """Describe a merge's pseudo-gradients for `judge`. They are sorted by ID, because the result of
    a floating-point sum depends on the order.
    """
    claims = [
        Claim(
            name=str(term.pseudo_gradient.id),
            weight=term.weight,
            scale=term.scale,
            rounds=term.pseudo_gradient.steps / round_steps,
            is_guest=term.is_guest,
            has_share=bool(order.leads),  # the core only sets `leads` for non-IID data
            coding=term.pseudo_gradient.coding,
        )
        for term in order.terms
    ]
    return sorted(claims, key=lambda claim: claim.name)
