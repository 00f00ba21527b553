"""Helpers shared by the Hugging Face and Lightning callbacks."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from atoll.access.invite import Invite, read_invite
from atoll.learner.join import IslandOptions, host_name

log = logging.getLogger("atoll.learner")


def check_invite(invite: str | Path | Invite) -> str | Path | Invite:
    """Check an invite early, because a Trainer joins only after loading the model and the data.

    A missing file isn't an error yet: with several processes, only the first one needs it.
    """
    if not isinstance(invite, Invite) and Path(invite).exists():
        read_invite(Path(invite))
    return invite


def with_default_checkpoint(folder: str, name: str, options: IslandOptions) -> IslandOptions:
    """By default, save the optimizer's state in the library's own checkpoint folder.

    The subfolder's name starts with _, so that Hugging Face's Trainer doesn't push it to the hub.
    """
    if options.checkpoint is not None or "://" in folder:  # such as s3://, not a local disk
        return options
    path = Path(folder) / "_atoll" / f"{name or host_name()}.optimizer"
    return replace(options, checkpoint=path)


def shuffle_per_learner(loader: DataLoader[Any], seed: int) -> None:
    """Make a loader shuffle differently in each learner, or warn if that is impossible.

    Most samplers use torch's global RNG, which `join` has seeded. But some have their own seed or
    generator, which is the same at every site. These include the samplers in accelerate and TRL,
    and distributed samplers. Samplers may also wrap each other.
    """
    if isinstance(loader.dataset, IterableDataset):
        log.warning(
            "the training data is a stream, and every learner reads it in the same order: shuffle "
            "it differently at each site, for example with dataset.shuffle(seed=...)"
        )
        return
    is_own = False
    sampler: object = loader
    while (inner := _inside(sampler)) is not None:
        sampler = inner
        if not getattr(sampler, "shuffle", True):
            continue
        for name in ("initial_seed", "seed"):
            if isinstance(getattr(sampler, name, ""), int | None):
                setattr(sampler, name, seed % 2**32)  # NumPy's limit
                is_own = True
        if isinstance(generator := getattr(sampler, "generator", ""), torch.Generator | None):
            is_own = True
            if generator is not None:
                generator.manual_seed(seed)
    if not is_own:
        log.warning(
            "with %s, every learner gets the same items in the same order: shuffle the training "
            "data, or give each site its own part",
            type(sampler).__name__,
        )


def _inside(sampler: object) -> object:
    """The sampler inside a loader or sampler; None for the innermost."""
    found = getattr(sampler, "batch_sampler", None)
    return getattr(sampler, "sampler", None) if found is None else found
