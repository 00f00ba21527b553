"""Chooses a run's merge rule and outer optimizer, once its initial weights are known.

A new model gets the `lifted` rule, and any other the `mean`. The outer optimizer follows from the
rule. Only the settings that the user has left to Atoll (`auto_keys`) are chosen: values in the run
file win. The result is a `Merging`: the final settings, with the reason as text for the user.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import asdict, replace

from atoll.core.scaling import (
    FINE_TUNE,
    MOST_SITES_WITHOUT_MOMENTUM,
    NEW_GAME,
    NOT_NEW,
    outer_momentum,
)
from atoll.syncer.settings import SyncerSettings, with_outer_optimizer
from atoll.tensors import Layout
from atoll.tensors.settings import OUTER_AT_TWO_SITES, Merging, Rule, Start
from atoll.tensors.start import start_of


def choose_merging(
    settings: SyncerSettings, layout: Layout, varied: Collection[str], training: str = ""
) -> Merging:
    """Choose the merge rule and the outer optimizer, by whether the model is new or pretrained.

    `varied` names the tensors whose initial values look trained (see `start_of`). `training` is
    the kind of training that the first trusted site reported. These kinds matter here:

        `NEW_GAME`    a new model with several optimizers: it gets the mean
        `FINE_TUNE`   as for a new model, the outer optimizer depends on the number of learners
        `NOT_NEW`     (several kinds) the model is pretrained, however its weights look
    """
    training = settings.run.training_before or training  # a continued run keeps its kind
    start, evidence = _starting_model(settings, layout, varied, training)
    is_new = start == "new"
    if "rule" not in settings.auto_keys:
        why = "as set in the run file"
        if start in ("trained", "adapter"):
            why += '; the defaults for pretrained models need rule = "auto"'
        return Merging(settings.merge, why, is_new)
    reason = {
        "new": "the model is new",
        "trained": "the model is already trained",
        "adapter": "an adapter is being trained",
        "unknown": "can't tell whether the model is new or pretrained; if it is new, "
        '[run] start = "new" suits it better',
    }[start]
    rule: Rule = "lifted" if is_new else "mean"
    # Lifting would change each network's update separately, and they would no longer match.
    if is_new and training == NEW_GAME:
        rule, reason = "mean", "the model is new, but has several optimizers, as a GAN does"
    # Keep the outer optimizer's values that the user has set. The rest follow from the rule.
    values = asdict(settings.merge.outer)
    given = {name: value for name, value in values.items() if name not in settings.auto_keys}
    if training == FINE_TUNE and not is_new:
        given.setdefault("momentum", outer_momentum(settings.protocol.M))
    elif rule == "lifted" and settings.protocol.M <= MOST_SITES_WITHOUT_MOMENTUM:
        given = given or asdict(OUTER_AT_TWO_SITES)  # its two values only work as a pair
    merge = with_outer_optimizer(replace(settings.merge, rule=rule), given, settings.protocol)
    return Merging(merge, f"{reason} ({evidence})", is_new)


def _starting_model(
    settings: SyncerSettings, layout: Layout, varied: Collection[str], training: str
) -> tuple[Start, str]:
    """What kind of model the run starts with, and the evidence as text.

    Weights that look untrained may mislead. Unless the run file says "new", what we know about
    their origin overrules them.
    """
    start, evidence = start_of(layout, varied, settings.run.start)
    if start == "new" and settings.run.start == "auto":
        if training in NOT_NEW:
            return "trained", "at the first site, it is mostly frozen or loaded by name"
        if settings.run.done_before:  # the share of an earlier run that this one continues
            return "trained", "it is from an earlier run"
    return start, evidence
