"""Refuses a model, an optimizer or a site's name that can't work, before `join` connects."""

from __future__ import annotations

import re
import socket

from atoll.core.ids import LONGEST_NAME, is_name
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.weights import Weights
from atoll.learner.errors import JoinError
from atoll.learner.local_model import LocalModel
from atoll.learner.optimizers import CopySearch, refuse_fp16, refuse_unrelated


def check_setup_and_name(
    ranks: Ranks | Alone, local: LocalModel, weights: Weights, given_name: str
) -> str:
    """Run `_check_setup` in every process. Returns the site's name, which they must agree on."""
    name = ranks.agreed(lambda: _check_setup(local, weights, given_name, ranks.size))
    names = set(ranks.exchange(name))
    if len(names) > 1:
        said = ", ".join(sorted(names))
        raise JoinError(f"all of a site's processes must use the same name, but got {said}")
    return name


def _check_setup(local: LocalModel, weights: Weights, name: str, num_processes: int) -> str:
    """Before connecting, raise JoinError for a setup that can't work. Returns the name to use."""
    if local.engine is None:
        refuse_unrelated(
            local.optimizers, [*local.parameters(), *weights.tensors()], local.is_split
        )
        refuse_fp16(local.optimizers)
        CopySearch(local.optimizers).check_and_wait()
    if not name and num_processes > 1:
        raise JoinError(
            "a multi-process site needs a name: pass join(..., name='...'), the same in "
            "every process and after every restart"
        )
    name = name or host_name()
    if not is_name(name):
        raise JoinError(
            f"{name!r} can't be a site's name: use 1 to {LONGEST_NAME} letters, digits, - and _"
        )
    return name


def host_name() -> str:
    """The hostname, made into a valid name. It is the default name of a learner."""
    return re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname())[:LONGEST_NAME] or "learner"
