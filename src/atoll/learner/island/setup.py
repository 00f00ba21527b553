"""Divides the model among the processes, and takes all the memory that Atoll will need for it."""

from __future__ import annotations

import socket
from pathlib import Path

import msgspec

from atoll.learner.driver import Mailbox
from atoll.learner.island.division import Box, Division
from atoll.learner.island.jobs import Jobs
from atoll.learner.island.model_access import ModelAccess
from atoll.learner.island.ranks import Alone, Ranks
from atoll.learner.island.saved_shard import SavedShard, about_shard
from atoll.learner.island.shard import ModelShard
from atoll.learner.island.weights import Weights
from atoll.merger.machine import free_memory_bytes
from atoll.tensors import Layout
from atoll.tensors.kernels import kernels
from atoll.tensors.published import Version
from atoll.tensors.settings import LARGE_NUMEL


def jobs_for(
    ranks: Ranks | Alone,
    layout: Layout,
    weights: Weights,
    mailbox: Mailbox,
    run_id: str = "",
    folder: Path | None = None,
    params: int = 0,
) -> Jobs:
    """This process's `Jobs`, not started yet. Its shard is saved in `folder`. All processes call
    this together, and all raise JoinError if one has too little memory. `params` is the model's
    size if the layout is only a sample of it.
    """
    own = ranks.agreed(lambda: msgspec.to_builtins({name: weights.box(name) for name in weights}))
    boxes = msgspec.convert(ranks.exchange(own), list[dict[str, Box]])
    division = ranks.agreed(lambda: Division(layout, boxes))
    if isinstance(ranks, Ranks):
        ranks.form_teams(division.teams, weights.given.values())
    model, portions = ModelAccess(division, weights, ranks), division.portions(ranks.rank)
    num_rooms = model.num_host_rooms + model.num_rooms * (model.side is None)
    needed = num_rooms * model.room_bytes + 4 * sum(e.size for each in portions for e in each)
    hosts = ranks.exchange([socket.gethostname(), needed])
    here = [each for host, each in hosts if host == hosts[ranks.rank][0]]
    ranks.agreed(lambda: _check_memory(sum(here), len(here)))
    ranks.agreed(model.allocate)
    shard = ModelShard(portions, kernels(fast=max(params, layout.numel) >= LARGE_NUMEL))
    about = about_shard(run_id, division, ranks.rank)
    saved = SavedShard(folder, about, shard.values, lambda: mailbox.progress.share_done)
    return Jobs(ranks, model, shard, saved, mailbox.wake.set, mailbox.die)


def saved_versions(ranks: Ranks | Alone, jobs: Jobs) -> dict[int, Version]:
    """Read the shards from disk. Returns the fragments of which all have the same version."""
    own = [jobs.saved.load(fragment) for fragment in range(len(jobs.versions))]
    return {
        fragment: Version(*each[0])
        for fragment, each in enumerate(zip(*ranks.exchange(own), strict=True))
        if each[0] is not None and each.count(each[0]) == len(each)
    }


def _check_memory(needed_bytes: int, num_processes: int) -> None:
    if needed_bytes > (free_bytes := free_memory_bytes()):
        who = f"the {num_processes} processes" if num_processes > 1 else "the process"
        raise ValueError(
            f"{socket.gethostname()} has too little memory: Atoll needs {needed_bytes / 1e9:.1f} "
            f"GB for {who} there, mostly for the model in fp32, and {free_bytes / 1e9:.1f} GB are "
            "free. Give the job more, use more machines, or train adapters"
        )
