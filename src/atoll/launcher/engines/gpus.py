"""Divides a machine's GPUs among the sites on it. Otherwise all of them would use the first GPU.

The local and SSH engines call `share_gpus`, which sets `CUDA_VISIBLE_DEVICES` for each site. A site
that asks for a number of GPUs gets that many. The other sites ("-") divide the rest:

    GPUs    the sites ask for   they get
    8       -, -, -             0,1,2   3,4,5   6,7
    8       2, -                0,1     2,3,4,5,6,7
    2       -, -, -             0       1       0       there are too few, so they share

A site that is alone on the machine and asks for nothing is left unchanged. A site that chooses GPUs
in its own `env` keeps them, and the other sites avoid them as long as any GPU is free.

A `Part` describes the syncer or one site. `part.table` has its settings from the run file.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import Part

CUDA, HIP = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"
"""AMD's GPUs obey both variables. If both are set, `HIP_VISIBLE_DEVICES` wins."""


class Gpus(NamedTuple):
    """A machine's GPUs, by number or UUID, and the environment variables that select them."""

    names: Sequence[str]
    variables: Sequence[str] = (CUDA,)

    @classmethod
    def listed_in(cls, answer: str) -> Gpus:
        """Parse the output of `list_gpus.sh`."""
        return cls(_gpus_in(answer), (HIP, CUDA) if "hip" in answer.split() else (CUDA,))


def _gpus_in(text: str) -> list[str]:
    """The GPU numbers or UUIDs in a list. `-1`, the usual way to select no GPU, is dropped."""
    words = text.replace(",", " ").split()
    return [word for word in words if re.fullmatch(r"[0-9]+|(GPU|MIG)-[\w/-]+", word)]


def gpus_of(part: Part) -> list[str]:
    """The GPUs that a part's `env` selects; empty if it selects none, or has no such variable."""
    env = part.table.env
    return _gpus_in(env.get(HIP, env.get(CUDA, "")))


def share_gpus(parts: Sequence[Part], gpus: Gpus) -> list[Part]:
    """Return the parts (sites and syncer) with the variables that give each site its GPUs."""
    sites = [part for part in parts if not part.is_syncer]
    # Sites either choose GPUs in their `env`, ask for a number of GPUs, or do neither.
    with_own_env = [site for site in sites if {CUDA, HIP} & site.table.env.keys()]
    with_count = [site for site in sites if site.table.num_gpus and site not in with_own_env]
    others = [site for site in sites if site not in (*with_own_env, *with_count)]
    taken = {gpu for site in with_own_env for gpu in gpus_of(site)}
    free = [gpu for gpu in gpus.names if gpu not in taken]
    num_asked = sum(site.table.num_gpus for site in with_count)
    if num_asked > len(free):
        names = ", ".join(site.name for site in with_count)
        raise EngineError(
            f"{num_asked} GPUs are needed for {names}, but it has {len(free)}: lower gpus"
        )

    gpus_by_site: dict[str, Sequence[str]] = {}
    if HIP in gpus.variables:
        # The machine's own HIP_VISIBLE_DEVICES would override a site's CUDA_VISIBLE_DEVICES, so
        # the site's choice is written to both variables.
        gpus_by_site |= {site.name: gpus_of(site) for site in with_own_env}
    for site in with_count:
        gpus_by_site[site.name] = free[: site.table.num_gpus]
        free = free[site.table.num_gpus :]
    if len(sites) > 1 and gpus.names:
        shares = _divided(free or gpus.names, len(others))  # if none is free, share all GPUs
        gpus_by_site |= {site.name: share for site, share in zip(others, shares, strict=True)}
    return [
        _with_gpus(part, gpus_by_site[part.name], gpus.variables)
        if part.name in gpus_by_site
        else part
        for part in parts
    ]


def _divided(gpus: Sequence[str], num_sites: int) -> list[Sequence[str]]:
    """Divide GPUs evenly. Neighbours stay together, because they often have the fastest links."""
    if len(gpus) < num_sites:
        return [[gpus[site % len(gpus)]] for site in range(num_sites)]
    shares = []
    for num_left in range(num_sites, 0, -1):
        size = math.ceil(len(gpus) / num_left)
        shares.append(gpus[:size])
        gpus = gpus[size:]
    return shares


def _with_gpus(part: Part, gpus: Sequence[str], variables: Sequence[str]) -> Part:
    """A copy of the part in whose environment each of the `variables` selects these GPUs."""
    env = part.table.env | dict.fromkeys(variables, ",".join(gpus))
    return msgspec.structs.replace(part, table=replace(part.table, env=env))


def describe_gpus(site: Part, neighbours: Sequence[Part]) -> str | None:
    """Text for the user: which GPUs a site has, and which sites share them. None without GPUs."""
    own = gpus_of(site)
    if not own:
        return None
    text = f"has GPU {own[0]}" if len(own) == 1 else f"has GPUs {', '.join(own)}"
    sharing = [other.name for other in neighbours if set(own) & set(gpus_of(other))]
    if sharing:
        text += f", shared with {' and '.join(sharing)}, so their models must fit there together"
    return text
