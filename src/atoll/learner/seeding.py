"""Reseeds a process's random numbers, so that sites with the same script draw different batches."""

from __future__ import annotations

import os
import random
import secrets
import sys
from typing import TYPE_CHECKING
from zlib import crc32

import torch

from atoll.common.protocol import site

if TYPE_CHECKING:  # `atoll run` imports this file into every process
    from atoll.learner.membership import Membership

_has_forgotten = False
"""Whether `forget_common_seed` has reseeded this process."""


def seed_process(membership: Membership, incarnation: int) -> None:
    """Reseed torch, Python and NumPy, differently for each site and each time that it joins.

    Scripts usually have the same seed at every site. Without this, all learners would draw the same
    batches, and a restarted learner would repeat its earlier batches.
    """
    forget_common_seed()
    seed = membership.own_seed(f"{torch.initial_seed()}/{membership.name}/{incarnation}")
    torch.manual_seed(seed)
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed % 2**32)


def forget_common_seed() -> None:
    """Reseed randomly if the script has set no seed of its own.

    `atoll run` starts all processes with the same seed, so that every site prepares the same
    dataset. After this call they draw different numbers again, as they would without Atoll.
    """
    global _has_forgotten
    if _has_common_seed():
        _has_forgotten = True
        torch.manual_seed(secrets.randbits(63))
        random.seed()
        if "numpy" in sys.modules:
            sys.modules["numpy"].random.seed()


def seeds_of_script() -> tuple[str, str, str]:
    """Seeds for Python, NumPy and torch that are the same at all sites. They differ between a
    site's processes if the script's own random numbers would.
    """
    if _has_forgotten or _has_common_seed():
        has_ranks = torch.distributed.is_available() and torch.distributed.is_initialized()
        seed = f"{os.environ[site.SEED]}/{torch.distributed.get_rank() if has_ranks else 0}"
        return seed, seed, seed
    numpy = sys.modules["numpy"].random.get_state()
    # Only a site that trains on CPUs draws from torch's generator for dropout, so take its seed.
    return str(random.getstate()), f"{crc32(numpy[1])}/{numpy[2]}", str(torch.initial_seed())


def _has_common_seed() -> bool:
    """Whether torch still has the seed from `atoll run`, and not one from the script."""
    return str(torch.initial_seed()) == os.environ.get(site.SEED)
