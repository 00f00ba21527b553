"""Defines `Parameters`, a run's merged model, and the errors from reading one.

`sources.py` reads a model from the syncer or the run's log, and `site_copy.py` from a site's copy.
`export.py` writes it to a folder. Tensors are read lazily, so the model needn't fit into memory.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

from torch import Tensor

from atoll.common.observe.status import UNKNOWN_SHARE
from atoll.common.protocol.model_files import ModelFiles
from atoll.tensors import Layout

Source = Literal["syncer", "store", "snapshot", "site's copy", "fetched model"]
"""Where a model was read from. "store" is the run's log, and a "fetched model" is a folder that
`atoll down` has written."""


class NotPublishedError(ValueError):
    """The model can't be downloaded or read. The message says why, and what to do."""

    retryable = False


class MovedOnError(NotPublishedError):
    """The run has deleted a version while it was being read. Reading a newer one may work."""

    retryable = True


class LazyTensors(Mapping[str, Tensor]):
    """A mapping that calls `read` on every access to a tensor, and caches nothing."""

    def __init__(self, names: Collection[str], read: Callable[[str], Tensor]) -> None:
        self._names, self._read = names, read

    def __getitem__(self, name: str) -> Tensor:
        return self._read(name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

    def __contains__(self, name: object) -> bool:
        return name in self._names


@dataclass(frozen=True, slots=True)
class Parameters:
    """A run's merged model, with what is known about its origin."""

    run: str
    """The run's name."""
    layout: Layout
    """The tensors' names and shapes, and how they are divided into *fragments*. Each fragment is
    merged separately, so it has its own version."""
    tensors: Mapping[str, Tensor]
    """The merged tensors by canonical name. They may be read lazily, so access each only once, in
    the layout's order."""
    versions: tuple[int, ...]
    """The version of each fragment."""
    source: Source
    files: ModelFiles
    """The model's configuration and tokenizer, if a learner has sent them."""

    # `atoll down` saves the next three beside the model (`earlier_model.py`), for a later run that
    # continues it. `found_model` sets them from the run's last status, except that a site's copy
    # knows its own `share_done`. `sources.py` leaves them at their defaults.
    share_done: float = 1.0
    """The run's progress from 0 to 1. An unknown progress counts as 1: the run was complete."""
    merges_as_new: bool = False
    """Whether the run is known to have begun with random weights, and so isn't a fine-tune."""
    training: str = ""
    """The kind of training, as a code from `core/scaling.py`, so that the later run merges in the
    same way. Empty if unknown."""

    training_in_model: str = UNKNOWN_SHARE
    """Words that complete "This model has ...", such as "40% of the run's training"."""
