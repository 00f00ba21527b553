"""Reseeds a process's random numbers, so that sites with the same script draw different batches."""

from __future__ import annotations

import os
import random
import secrets
import sys

import torch

from atoll.common.protocol import site
from atoll.learner.membership import Membership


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
    if str(torch.initial_seed()) == os.environ.get(site.SEED):
        torch.manual_seed(secrets.randbits(63))
        random.seed()
        if "numpy" in sys.modules:
            sys.modules["numpy"].random.seed()
