"""The settings for merging: the codecs, the merge rule, and the outer optimizer.

A merge averages the sites' *pseudo-gradients* (their changes to the weights) by a *rule*. The
*outer optimizer* applies the average, which gives a new *version* of the weights. A *codec*
compresses the pseudo-gradients (the *uplink*) or the versions (the *downlink*).

The docstrings of the fields are copied to docs/reference/settings.md, so they describe a run file.
It may say `auto`, which the syncer replaces with a value: these classes never contain it. A run
file can't set a field that is marked `INTERNAL`.

The settings are in their own module so that reading a run file doesn't import torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Literal, get_args

from atoll.core.ids import Coding
from atoll.core.settings import INTERNAL

# A name has four letters: they are part of each file's header (`tile_files.py`).
Codec = Literal["fp32", "bf16", "int8", "int4", "int2"]
CODECS: tuple[Codec, ...] = get_args(Codec)
BITS: Mapping[Codec, int] = {"fp32": 32, "bf16": 16, "int8": 8, "int4": 4, "int2": 2}
"""The bits per value in each codec, not counting the scales."""
Rule = Literal["lifted", "mean", "rda"]
"""How to average (`merge.py`). `mean` is the weighted mean. `lifted` then makes each matrix about
equally strong in all directions. `rda` (radial-directional average) averages lengths and directions
separately.
"""
Start = Literal["new", "trained", "adapter", "unknown"]
"""What a run starts with: a new model, a pretrained one, or an adapter. `tensors/start.py` detects
which.
"""


def codec_of(coding: Coding, usual: Codec) -> Codec:
    """The codec for one transfer. Its `coding` is "int2" for slow links, or else "usual", which
    stands for the codec in the run's settings: `usual`.
    """
    return usual if coding == "usual" else coding


def uplink_codecs(usual: Codec) -> list[Codec]:
    """The codecs in which a pseudo-gradient may arrive if the run's uplink codec is `usual`, the
    largest first. Only with int4 may a slow link fall back to int2.
    """
    return [usual, "int2"] if usual == "int4" else [usual]


@dataclass(frozen=True, slots=True)
class OuterSettings:
    """The outer optimizer: Nesterov momentum over merges."""

    lr: float = 1.0
    """The outer learning rate. `auto` takes the value that belongs to the merge rule."""
    momentum: float = 0.5
    """The outer momentum; 0 for plain SGD. `auto` takes the value that belongs to the rule."""
    ramp_merges: int = field(default=0, metadata=INTERNAL)
    """For `rda`: over this many merges of a fragment, lr goes from 1 and momentum from 0."""

    def __post_init__(self) -> None:
        if not 0 < self.lr < inf:
            raise ValueError(f"outer lr is {self.lr}: set it to a number above 0")
        if not 0 <= self.momentum < 1:
            raise ValueError(
                f"outer momentum is {self.momentum}: it must be at least 0 and less than 1"
            )

    def at(self, version: int) -> OuterSettings:
        """The values for the merge that produces `version`. The first one produces version 1."""
        assert version >= 1, "no outer step makes version 0"
        if version > self.ramp_merges:
            return self
        share = (version - 1) / self.ramp_merges
        return replace(self, lr=1 + (self.lr - 1) * share, momentum=self.momentum * share)


OUTER_FOR_RULE: Mapping[Rule, OuterSettings] = {
    "lifted": OuterSettings(lr=1.0, momentum=0.5),
    "mean": OuterSettings(lr=1.0, momentum=0.3),
    "rda": OuterSettings(lr=0.7, momentum=0.9),
}
"""The default outer optimizer for each merge rule. The rule `auto` means `lifted` for a new model,
and otherwise `mean` (docs/decisions/recipe.md).
"""
OUTER_AT_TWO_SITES = OuterSettings(lr=0.6, momentum=0.6)
"""The outer optimizer for a new model at one or two sites. A merge applies 0.96 times its update
at once, and later merges raise that to 1.5. Applying more than the whole update at once overshoots
if the sites' learning rate is high (docs/decisions/recipe.md).
"""
RDA_RAMP_STEPS = 720
"""With `rda`, the outer optimizer warms up over this many training steps, because with random
weights a momentum of 0.9 does harm at first (docs/decisions/recipe.md).
"""


@dataclass(frozen=True, slots=True)
class MergeSettings:
    """How a run merges; the same for all fragments."""

    rule: Rule = "lifted"
    """How the sites' changes are averaged: `lifted`, `mean` or `rda`. `auto` picks by the model.
    """
    outer: OuterSettings = field(default_factory=OuterSettings, metadata=INTERNAL)
    """Has its own table in a run file."""
    downlink_codec: Codec = "int4"
    """How new versions are encoded, with the same choices as `uplink`."""


@dataclass(frozen=True, slots=True)
class Merging:
    """The merge settings that a run uses, and why. They are chosen once the initial weights have
    arrived, and never change.
    """

    settings: MergeSettings
    why: str
    is_new: bool = False
    """Whether the run started with random weights."""

    def __str__(self) -> str:
        outer = self.settings.outer
        return (
            f'merges with rule = "{self.settings.rule}", outer lr {outer.lr:g} and momentum '
            f"{outer.momentum:g}: {self.why}"
        )
