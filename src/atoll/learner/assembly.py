"""Builds the parts of a `LearnerRuntime`. `join_with` calls the public functions in this order.

All processes of a site call them together, because some exchange values between the processes.
They share these arguments:

    ranks    the communication between the site's processes. `ranks.agreed(f)` runs `f` in every
             process, and raises JoinError in all if it fails in any
    local    the script's model and optimizers
    model    the site's model, as the union of its processes' pieces
    run      what the syncer has said: the run's name, its settings (`terms`) and the model's layout
    name     the site's name
    plan     the script's job (data, batch, length) and this site's part in it; None if not stated

The main part is `processes`, from `coordinate_processes`. The later functions reach into it:

    processes                       `OneProcess` or, for a site with several, `Together`
    processes.operations            this process's queue of fragments to copy out or to install
    processes.operations.model      the `ModelAccess` that reads and writes the model's tensors
"""

from __future__ import annotations

import os
import socket
import uuid
from collections.abc import Sequence
from contextlib import suppress
from math import inf

import torch
from torch.utils.hooks import RemovableHandle

from atoll.common.protocol import site
from atoll.core.events import JoinAsked
from atoll.core.plans import Plan
from atoll.learner.agreement import AgreedRun
from atoll.learner.channel import Channel
from atoll.learner.data import DataGroup
from atoll.learner.distributed.boxes import as_saved
from atoll.learner.distributed.division import Division
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.module_pieces import meshes_of
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import ShardDescription
from atoll.learner.distributed.setup import operations_for, saved_versions
from atoll.learner.distributed.storage import Storage
from atoll.learner.distributed.together import Together
from atoll.learner.driver import LearnerDriver
from atoll.learner.errors import LearnerOverError
from atoll.learner.local_model import LocalModel
from atoll.learner.membership import Membership
from atoll.learner.scaled_steps import ScaledSteps
from atoll.learner.site_model import SiteModel
from atoll.learner.site_options import SiteOptions, same_data_ranks
from atoll.learner.spot_checks import SpotChecks

MAX_PROCESS_NAME_LENGTH = 200
"""The protocol's limit on the length of a process name, in characters."""
IN_A_GRAPH = (
    "optimizer.step() is being captured in a CUDA graph, whose replays Atoll can't see. Only "
    "capture the forward and backward passes. In your own loop, you can instead call "
    "atoll.join(model) without the optimizer, and learner.step() after each replay"
)


def make_model_access(
    ranks: Ranks | Alone, local: LocalModel, model: SiteModel, run: AgreedRun
) -> ModelAccess:
    """Decide which process owns which values, and create the object that reads and writes them."""
    division = Division(run.layout, model.boxes_by_rank)
    if isinstance(ranks, Ranks):
        # Processes with copies of the same values, as under DDP, need a group to broadcast in.
        ranks.form_teams(division.teams, meshes_of(local.modules))
    return ModelAccess(division, model.own.weights, ranks)


def coordinate_processes(
    ranks: Ranks | Alone,
    access: ModelAccess,
    storage: Storage,
    run: AgreedRun,
    options: SiteOptions,
    plan: Plan | None,
    training: str,
) -> OneProcess | Together:
    """Create the object through which the training thread exchanges the model's fragments with the
    syncer. On rank 0, this includes the *driver*, the thread that talks to the syncer. No thread is
    started yet. `training` is the result of `kind_of_training`.
    """
    channel = Channel()  # how the background threads reach the training thread
    operations = _make_operations(ranks, access, storage, run, channel)
    on_disk = saved_versions(ranks, operations)  # by fragment; empty unless the site has restarted

    driver = None
    if run.endpoint is not None:  # only rank 0 has the syncer's address
        process = _process_name(operations.model.device, ranks.size)
        request = JoinAsked(
            process,
            plan,
            may_use_own=not on_disk,  # whether the script's weights may stand in for a download
            training=training,
            # Starting a site by hand resumes a suspended run. Under `atoll up` it doesn't, because
            # the site may only be starting late.
            resumes=not site.is_under_up(),
        )
        driver = LearnerDriver(run.endpoint, run.terms, options, operations, channel)
        driver.newest.update(on_disk)  # so that only the changes since then are downloaded
        driver.tell(request)

    if isinstance(ranks, Alone):
        assert driver is not None, "the first process talks to the syncer"
        return OneProcess(operations, driver)
    return Together(ranks, operations, channel, driver)


def _make_operations(
    ranks: Ranks | Alone, access: ModelAccess, storage: Storage, run: AgreedRun, channel: Channel
) -> Operations:
    """Create the object that copies fragments out of this process's model, and writes merged ones
    into it. It may also save its part of the merged model on disk.
    """
    operations = operations_for(ranks, access, channel, storage, run.run_id)
    # This is written beside the saved part, so that the folders alone can restore the model.
    operations.saved.description = ShardDescription(
        run=run.name,
        run_id=run.run_id,
        rank=ranks.rank,
        num_processes=ranks.size,
        boxes=as_saved(access.division.boxes[ranks.rank]),
        layout=run.layout.to_dict(),
        files=run.files,
    )
    return operations


def make_spot_checks(
    ranks: Ranks | Alone,
    local: LocalModel,
    model: SiteModel,
    name: str,
    processes: OneProcess | Together,
) -> SpotChecks:
    """Set up the checks that the loop trains the same tensors that Atoll merges."""
    access = processes.operations.model
    spot_checks = ranks.agreed(lambda: SpotChecks(name, access, model, local.optimizers))
    # Wrap every install, so that the checks can tell Atoll's changes from the script's.
    access.installing = spot_checks.installing
    return spot_checks


def make_membership(
    ranks: Ranks | Alone, run: AgreedRun, name: str, options: SiteOptions, plan: Plan | None
) -> Membership:
    """Collect the facts about this learner that stay fixed while it is in the run."""
    data_group = _data_group(ranks, same_data_ranks(options))
    # The upper limit on the learning rate only applies to Adam.
    has_ceiling = plan is not None and plan.job.optimizer == "adam"
    ceiling = run.rate_ceiling if has_ceiling else inf
    return Membership(
        name=name,
        run=run.name,
        terms=run.terms,
        leave_s=options.leave_s,
        data_group=data_group,
        plan=plan,
        rate_ceiling=ceiling,
    )


def make_scaled_steps(local: LocalModel, run: AgreedRun, channel: Channel) -> list[ScaledSteps]:
    """For each optimizer, the object that scales its learning rate as the syncer asks."""
    return [
        ScaledSteps(optimizer, lambda: channel.progress.scaling, run.rate_ceiling)
        for optimizer in local.optimizers
    ]


def hook_optimizers(
    optimizers: Sequence[torch.optim.Optimizer],
    processes: OneProcess | Together,
    spot_checks: SpotChecks,
    scaled: Sequence[ScaledSteps],
) -> list[RemovableHandle]:
    """Register all hooks that a learner needs. It removes them when it closes."""
    access = processes.operations.model

    def before_step(*_: object) -> None:
        uses_cuda = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        if uses_cuda and torch.cuda.is_current_stream_capturing():
            raise LearnerOverError(IN_A_GRAPH)
        access.before_writing()

    # Otherwise a compiled `optimizer.step` would compile Atoll too.
    before, after = map(torch.compiler.disable, (before_step, spot_checks.optimizer_stepped))
    hooks = []
    have_all_optimizers = all(processes.ranks.exchange(bool(optimizers)))  # a stage may be frozen
    with suppress(AttributeError):  # some wrappers skip Optimizer.__init__, and have no hooks
        if have_all_optimizers and isinstance(processes, Together):
            # Counting steps shows whether the processes are out of step with each other.
            hooks.append(processes.count_steps_of(optimizers[-1]))
        for optimizer in optimizers:
            hooks.append(optimizer.register_step_pre_hook(before))
            hooks.append(optimizer.register_step_post_hook(after))
        for steps in scaled:
            hooks += steps.hook()
        # `before_writing` makes each step wait until fragments are copied out of the parameters.
        # With that hook in place, it is safe for those copies to overlap with training.
        access.overlaps = bool(optimizers)
    return hooks


def _data_group(ranks: Ranks | Alone, same_data: Sequence[int] | None) -> DataGroup:
    """Which part of the data this process trains on. Only one process per part counts tokens.

    `same_data` has the processes that get the same batches as this one, as in tensor parallelism.
    """
    leader = min(same_data or [ranks.rank])  # a group is identified by its lowest rank
    leaders = sorted(set(ranks.exchange(leader)))
    return DataGroup(
        group=leaders.index(leader), num_groups=len(leaders), counts_tokens=leader == ranks.rank
    )


def _process_name(device: torch.device, num_devices: int) -> str:
    """A unique name for this process, which also tells people where it runs."""
    get_name = getattr(getattr(torch, device.type, None), "get_device_name", None)
    hardware = device.type if get_name is None else get_name(device)
    count = f"{num_devices} x " if num_devices > 1 else ""
    unique_id = f"{os.getpid()}-{uuid.uuid4().hex[:12]}"
    return f"{unique_id} on {socket.gethostname()}, {count}{hardware}"[:MAX_PROCESS_NAME_LENGTH]
