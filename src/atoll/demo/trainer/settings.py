"""The settings of the built-in trainer, from `KEY=VALUE` arguments or a TOML table.

This module doesn't import torch or numpy, so that reading the settings only takes milliseconds. The
type annotations specify the allowed ranges.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, Any

from msgspec import Meta

from atoll.core.settings import INTERNAL, SettingsError

HIDDEN_MULTIPLE = 8 / 3
"""Width of the feed-forward layer, relative to `dim`. SwiGLU's three matrices then have as many
parameters as the usual two of width 4 * `dim`."""


Count = Annotated[int, Meta(ge=1)]
Positive = Annotated[float, Meta(gt=0)]


@dataclass(frozen=True, slots=True)
class ModelSettings:
    """The shape of the decoder. The defaults give it 0.1 million parameters."""

    vocab_size: int = dataclasses.field(default=256, metadata=INTERNAL)
    """One token for each byte value: the built-in trainer has no tokenizer."""
    dim: Count = 64
    """Width of the residual stream: values per token."""
    num_layers: Count = 2
    num_heads: Count = 2
    context: Count = 128
    """Longest input, in tokens."""

    def __post_init__(self) -> None:
        if self.dim % (2 * self.num_heads):
            raise SettingsError(
                f"model.dim is {self.dim} with {self.num_heads} heads: each head needs an even "
                f"width, so make dim a multiple of {2 * self.num_heads} or change num_heads"
            )

    @property
    def head_dim(self) -> int:
        """Width of one attention head."""
        return self.dim // self.num_heads

    @property
    def hidden_dim(self) -> int:
        """Width of the feed-forward part, a multiple of 8."""
        return max(8, round(self.dim * HIDDEN_MULTIPLE / 8) * 8)


@dataclass(frozen=True, slots=True)
class DataSettings:
    """The training data: Python's own source, which needs no download."""

    max_megabytes: Positive = 8.0
    """Maximum size of the text, including the held-out part."""


@dataclass(frozen=True, slots=True)
class OptimizerSettings:
    """The learners' optimizer, and its learning rate."""

    learning_rate: Positive = 3e-3
    """The peak learning rate, reached at the end of the warm-up."""
    weight_decay: Annotated[float, Meta(ge=0)] = 0.1
    """Multiplied by the learning rate. Only for tensors with two or more dimensions."""
    warmup_share: Annotated[float, Meta(ge=0, lt=1)] = 0.02
    """Share of the run during which the learning rate rises from 0. 0: no warm-up."""
    beta1: float = dataclasses.field(default=0.8, metadata=INTERNAL)
    """AdamW's decay rate for the first moment."""
    beta2: Annotated[float, Meta(gt=0, lt=1)] = 0.95
    """AdamW's decay rate for the second moment, with a single learner. See `shared_by`."""

    def shared_by(self, num_learners: int) -> OptimizerSettings:
        """The settings for one of `num_learners` learners. Each sees only part of the tokens, so it
        averages the second moment over more steps, to cover as many tokens as a single learner.
        """
        return replace(self, beta2=self.beta2 ** (1 / num_learners))


@dataclass(frozen=True, slots=True)
class TrainSettings:
    """All settings of the built-in trainer."""

    model: ModelSettings = ModelSettings()
    data: DataSettings = DataSettings()
    optimizer: OptimizerSettings = OptimizerSettings()
    batch_size: Count = 16
    """Windows of `model.context` tokens per optimizer step."""
    seed: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    """Seed for the initial weights, and for the order of the data."""
    device: str = "cpu"
    """`cpu`, `cuda`, `cuda:1` or `mps`."""
    num_evaluation_batches: Count = 8
    """How many batches of held-out data to use for an evaluation."""

    @property
    def step_tokens(self) -> int:
        """Tokens per step."""
        return self.batch_size * self.model.context


def table_in(words: Iterable[str]) -> dict[str, Any]:
    """Parse arguments such as `model.dim=96` into a nested dict. Non-JSON values stay strings."""
    table: dict[str, Any] = {}
    for word in words:
        key, equals, text = word.partition("=")
        outer, _, name = key.rpartition(".")
        inner = table.setdefault(outer, {}) if outer else table
        if not equals or not isinstance(inner, dict):
            raise SettingsError(f"{word!r}: write settings as KEY=VALUE, such as model.dim=96")
        inner[name] = text
        with suppress(ValueError):
            inner[name] = json.loads(text)
    return table


def words_of(table: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Turn a nested dict into `KEY=VALUE` arguments that `table_in` can parse."""
    for key, value in table.items():
        if isinstance(value, Mapping):
            yield from words_of(value, f"{key}.")
        else:
            yield f"{prefix}{key}={json.dumps(value)}"
