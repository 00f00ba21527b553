"""Tells whether a site's weights are pretrained, and whether joining has replaced them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
from torch import Tensor, nn

from atoll.learner.agreement import AgreedRun
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.weights import Weights
from atoll.learner.local_model import LocalModel
from atoll.learner.site_model import SiteModel
from atoll.tensors.settings import Start
from atoll.tensors.start import is_norm, start_of, varied_among


def kind_of_start(
    ranks: Ranks | Alone, local: LocalModel, run: AgreedRun, model: SiteModel
) -> Start:
    """Decide whether this site's weights are freshly initialised or pretrained. The syncer can't
    wait to see for itself: on a slow link, the initial weights only arrive after much of the
    training.
    """
    # The tensors whose values aren't all equal, in any process. A fresh norm layer's are equal.
    norms = _norms_of(model.own.weights)
    varied = set().union(*ranks.exchange(sorted(varied_among(norms))))
    if run.terms.start == "auto" and any(map(was_loaded_by_name, local.modules)):
        return "trained"
    start, _evidence = start_of(run.layout, varied, run.terms.start, model.num_frozen_values)
    return start


def was_loaded_by_name(model: nn.Module) -> bool:
    """Whether transformers has loaded weights from a hub into this model, or into a part of it.

    A folder proves nothing: pretraining scripts often save their random weights, and load them.
    """
    for part in model.modules():
        name = vars(part).get("name_or_path")
        if name and not Path(name).exists():
            # A model that was only built from a named config has the name too, but not this flag.
            return any(hasattr(parameter, "_is_hf_initialized") for parameter in part.parameters())
    return False


def trained_norms(weights: Weights) -> dict[int, Tensor]:
    """Copies of the norm weights that are no longer all equal, which means they were trained. The
    keys are their numbers among all norm weights.

    They are small, and they tell two pretrained models apart. Other layers are unreliable for this,
    because they may be freshly initialised, like a classifier head.
    """
    norms = enumerate(norm for _, norm in _norms_of(weights))
    return {number: norm.clone() for number, norm in norms if (norm != norm[:1]).any()}


def were_replaced(own_norms: Mapping[int, Tensor], weights: Weights) -> bool:
    """Whether the model no longer has its `trained_norms`, beyond rounding between dtypes."""
    now = [norm for _, norm in _norms_of(weights)]
    return not all(
        torch.allclose(now[number], own_norms[number], rtol=0.01) for number in own_norms
    )


def _norms_of(weights: Weights) -> Iterator[tuple[str, Tensor]]:
    """This process's pieces of norm weights, each with its name."""
    return weights.named({name for name, spec in weights.specs.items() if is_norm(spec)})
