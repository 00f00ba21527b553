"""`join`: creates a learner and loads the run's current parameters into its model.

`join_with` has the steps in order, and is also what `Site.join` calls. It may wait for the syncer,
and logs why.

If a learner has several processes, all of them call `join`, and only rank 0 talks to the syncer.
Whatever can fail in just one process runs inside `ranks.agreed(...)`, so that all processes raise
the same error within seconds. A *layout* lists the model's tensors, and how they are divided into
fragments. It has to be the same at every site (`agreement.py`).

The *driver* is the thread that talks to the syncer, and the *supervisor* is `atoll run`, which
restarts a crashed site. A run's *terms* are its settings, as the syncer sends them.
"""

from __future__ import annotations

import logging
import os
import random
import re
import secrets
import socket
import sys
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from atoll.common.links import LinkError
from atoll.common.links.endpoint import Endpoint, endpoint_of, find_invite
from atoll.common.protocol import AccessError, site
from atoll.common.protocol.invite import Invite
from atoll.core.events import JoinAsked
from atoll.core.ids import LONGEST_NAME, is_name
from atoll.core.plans import Plan
from atoll.core.reasons import SUSPENDED
from atoll.errors import is_temporary
from atoll.learner.agreement import AgreedRun, agree_on_run, contact_syncer, join_error
from atoll.learner.channel import Channel
from atoll.learner.data import DataGroup
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import ShardDescription
from atoll.learner.distributed.setup import operations_for, saved_versions
from atoll.learner.distributed.together import Together
from atoll.learner.distributed.weights import Weights, modules_of, reshard
from atoll.learner.distributed.zero import set_accumulation
from atoll.learner.driver import LearnerDriver
from atoll.learner.errors import JoinError, short_traceback
from atoll.learner.learner import Learner
from atoll.learner.learning_rate import set_current
from atoll.learner.leave_signal import require_main_thread
from atoll.learner.local_model import LocalModel, unwrapped
from atoll.learner.model_files import was_loaded_by_name
from atoll.learner.optimizers import CopySearch, addresses_of, refuse_fp16, refuse_unrelated
from atoll.learner.run_terms import RunTerms
from atoll.learner.runtime import LearnerRuntime, Membership
from atoll.learner.scaled_steps import (
    REWARM_STEPS,
    ScaledSteps,
    has_state,
    kind_of_training,
    with_optimizers,
)
from atoll.learner.site_options import SiteOptions, with_environment
from atoll.learner.spot_checks import SpotChecks
from atoll.tensors import Layout
from atoll.tensors.describe import (
    num_values,
)
from atoll.tensors.settings import Start
from atoll.tensors.start import is_norm, start_of, varied_among

LONGEST_PROCESS = 200
"""The protocol's limit on the length of a process name, in characters."""
JOINED = "%s joined run %r at %s; %s; Python, NumPy and torch were reseeded"
OTHER_WEIGHTS = (
    "%s: this model's pretrained weights were replaced, because the run began with different ones. "
    "To fine-tune this model, load it at every site, and start a new run"
)
NOT_LONGER = (
    "the run has ended, so there is nothing to continue. Make it longer, with --steps or in the "
    "trainer's config, or start a new run with --new"
)
log = logging.getLogger("atoll.learner")
_joined = WeakKeyDictionary[LearnerRuntime, set[object]]()
"""For each learner in this process: its name in its run, and the addresses of its parameters. Two
open learners can't share any of these.
"""


@short_traceback
def join(
    model: nn.Module | None,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None = None,
    *,
    invite: str | Path | Invite = "",
    name: str = "",
    params: Mapping[str, Tensor] | None = None,
    tokenizer: Any = None,
    options: SiteOptions = SiteOptions(),  # noqa: B008  # it is frozen
) -> Learner:
    """Join a run. When this returns, the model has the run's current parameters.

    Early in a run on slow links, a site that has loaded the run's initial weights keeps those, and
    catches up while it trains.

    `optimizer` is the model's optimizer, or a list of them. `invite` is the invite file, or the
    address of a run in a bucket. `name` must stay the same across restarts. Both default to the
    variables `ATOLL_INVITE` and `ATOLL_NAME`, and the name then to the hostname. `params` lists the
    tensors to merge, if they aren't simply the model's parameters. `tokenizer` is included when the
    model is exported. Raises `JoinError` if joining fails.

    With `join`, each site keeps its full batch size, and the sites only share the run's total
    number of steps. To have Atoll divide your batch, your dataset and your training length among
    the sites, use `attach` or a `Site` instead.

    This reseeds Python, NumPy and torch, so that learners running the same script draw different
    batches. To use your own seed, set it after joining. A DataLoader with its own generator should
    use `learner.data_seed`.

    If the run is already over, the model gets the final parameters, and the first `step` returns
    False.
    """
    local = LocalModel(model, unwrapped(optimizer), params, tokenizer)
    return Learner(join_with(None, local, invite, name, options))


def join_with(
    plan: Plan | None,
    local: LocalModel,
    invite: str | Path | Invite,
    name: str,
    options: SiteOptions,
) -> LearnerRuntime:
    """Do the work of `join`. `plan` is the site's job with its assignment, or None if the site has
    stated no job.
    """
    _show_log()
    site.tell_supervisor("joining")
    invite = invite_or_default(invite)
    name = name or os.environ.get(site.NAME, "")
    options = with_environment(options)
    until_s = time.monotonic() + options.join_s
    require_main_thread(options.leave_on)
    ranks = _connect_ranks(options)

    # Check this site's own setup, before anything is sent.
    local = ranks.agreed(local.inside_deepspeed)
    name = _check_setup_and_name(ranks, local, name)
    if ranks.size > 1:
        reshard(local.model)  # an earlier forward pass may have left FSDP's parameters gathered

    # Get the run's settings, and check that the model matches the run's.
    endpoint = ranks.agreed(lambda: endpoint_to(invite, options, name) if ranks.is_first else None)
    run = agree_on_run(ranks, local, endpoint, until_s)

    # Build the learner.
    claims = _claims_of(run, name, local)
    _close_earlier_learners(claims)
    if plan is not None:
        plan = with_optimizers(plan, local.optimizers, run.rate_ceiling)
        _set_deepspeed_accumulation(ranks, local, plan)
    processes = _make_processes(ranks, local, run, name, options, plan)
    spots = _make_spot_checks(ranks, local, name, processes)
    who = _membership(ranks, run, name, options, plan)
    scaled = _scaled_steps(local, run, processes.channel)
    hooks = _hook_optimizers(local.optimizers, processes, spots, scaled)
    learner = LearnerRuntime(processes, who, local.optimizers, spots, hooks)
    _joined[learner] = claims

    # Enter the run. This replaces the model's weights with the run's.
    access = processes.operations.model
    own_norms = _trained_norms(access.layout, access.tensors)
    _enter(learner, processes.channel, run, options.join_s)
    site.tell_supervisor("joined")

    # Get ready for the first step, unless the run has already ended.
    if learner.why_over:
        _refuse_if_meant_to_train(learner)
    else:
        with _closing_on_error(learner):
            # `done_before` is above 0 if this run continues from an earlier run's model.
            is_under_way = _has_merged(ranks, processes.driver) or run.terms.done_before > 0
            how = _start_optimizers(ranks, local, scaled, is_under_way)
            _seed_the_process(who, learner.incarnation)
            if run.endpoint is not None:  # only rank 0 logs
                log.info(JOINED, name, run.name, run.endpoint, how)
                if not is_under_way and _were_replaced(own_norms, access.tensors):
                    log.warning(OTHER_WEIGHTS, name)
            learner.notice.listen(options.leave_on)
    set_current(learner)  # learning-rate schedules follow this learner from now on
    return learner


@short_traceback
def terms_of(invite: str | Path | Invite, name: str, options: SiteOptions) -> RunTerms:
    """Ask the syncer for the run's settings, without joining. All of a site's processes call this
    together. Raises JoinError.
    """
    _show_log()
    invite = invite_or_default(invite)
    name = name or os.environ.get(site.NAME, "")
    ranks = _connect_ranks(options)

    def ask() -> object:
        if not ranks.is_first:
            return None
        endpoint = endpoint_to(invite, options, name or _host_name())
        with contact_syncer(endpoint, time.monotonic() + options.join_s) as syncer:
            return msgspec.to_builtins(syncer.terms())

    return msgspec.convert(ranks.exchange(ranks.agreed(ask))[0], RunTerms)


def invite_or_default(invite: str | Path | Invite) -> str | Path | Invite:
    """Return `invite`, or else the value of `ATOLL_INVITE`. Raises JoinError if both are empty."""
    invite = invite or os.environ.get(site.INVITE, "")
    if not invite:
        raise JoinError(f"which run? Pass invite=..., set {site.INVITE}, or use `atoll run`")
    return invite


def _connect_ranks(options: SiteOptions) -> Ranks | Alone:
    """Set up the communication between this site's processes."""
    return Ranks(options.join_s) if count_processes() > 1 else Alone()


def _set_deepspeed_accumulation(ranks: Ranks | Alone, local: LocalModel, plan: Plan) -> None:
    """Give a DeepSpeed engine the assigned accumulation, if that is smaller than the job's."""
    if local.engine is not None and plan.assignment.accumulation < plan.job.accumulation:
        ranks.agreed(lambda: set_accumulation(local.engine, plan.assignment.accumulation))


def _make_spot_checks(
    ranks: Ranks | Alone, local: LocalModel, name: str, processes: OneProcess | Together
) -> SpotChecks:
    """Set up the checks that the loop trains the same tensors that Atoll merges."""
    access = processes.operations.model
    # With `params`, or with ZeRO, the merged tensors aren't the model's own parameters.
    model = local.model if local.params is None and not local.engine else None
    # ZeRO's optimizer holds flat copies of many tensors, which can't be matched to the merged ones.
    optimizers = () if local.engine else local.optimizers
    spots = ranks.agreed(lambda: SpotChecks(name, access, model, optimizers, local.frozen()))
    access.installing = spots.installing
    return spots


def _membership(
    ranks: Ranks | Alone, run: AgreedRun, name: str, options: SiteOptions, plan: Plan | None
) -> Membership:
    """Collect the facts about this learner that stay fixed while it is in the run."""
    data_group = _data_group(ranks, options.same_data)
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


def _scaled_steps(local: LocalModel, run: AgreedRun, channel: Channel) -> list[ScaledSteps]:
    """For each optimizer, the object that scales its learning rate as the syncer asks."""
    return [
        ScaledSteps(optimizer, lambda: channel.progress.scaling, run.rate_ceiling)
        for optimizer in local.optimizers
    ]


def _hook_optimizers(
    optimizers: Sequence[torch.optim.Optimizer],
    processes: OneProcess | Together,
    spots: SpotChecks,
    scaled: Sequence[ScaledSteps],
) -> list[RemovableHandle]:
    """Register all hooks that a learner needs. It removes them when it closes."""
    access = processes.operations.model
    hooks = []
    with suppress(AttributeError):  # some wrappers skip Optimizer.__init__, and have no hooks
        if optimizers and isinstance(processes, Together):
            hooks.append(processes.count_steps_of(optimizers[-1]))
        for optimizer in optimizers:
            hooks.append(optimizer.register_step_pre_hook(access.before_writing))
            hooks.append(optimizer.register_step_post_hook(spots.optimizer_stepped))
        for steps in scaled:
            hooks += steps.hook()
        # Every step now waits for copies of the parameters, so those may overlap with training.
        access.overlaps = bool(optimizers)
    return hooks


def _enter(learner: LearnerRuntime, channel: Channel, run: AgreedRun, limit_s: float) -> None:
    """Enter the run, and wait until the model has every fragment. Raises JoinError."""
    why = learner.enter_run(limit_s)
    if not why:
        return
    if channel.cause is not None:  # one of Atoll's threads has crashed
        retryable = is_temporary(channel.cause)
        raise join_error(run.name, run.endpoint, why, retryable) from channel.cause
    if channel.over is not None and channel.over.code == SUSPENDED and site.is_supervised():
        site.go_home(channel.over)  # exits, and tells the supervisor not to restart this site
    is_late = channel.over is None  # otherwise the syncer has refused this site
    if is_late:
        why += f" (gave up after {limit_s:g} s)"
    error = join_error(run.name, run.endpoint, why, retryable=is_late)
    error.encoded_problem = channel.over.encoded_problem if channel.over else ""
    raise error from None


def _refuse_if_meant_to_train(learner: LearnerRuntime) -> None:
    """Exit if the launcher expected this site to train, although the run has ended. Otherwise the
    script would go on, and save over its earlier results.
    """
    if site.MUST_TRAIN in os.environ:
        learner.close()
        site.refuse(NOT_LONGER)


@contextmanager
def _closing_on_error(learner: LearnerRuntime) -> Iterator[None]:
    """Leave the run immediately if the block raises."""
    try:
        yield
    except BaseException:
        learner.close(limit_s=0.0, why="it couldn't join", is_done=False)
        raise


def _has_merged(ranks: Ranks | Alone, driver: LearnerDriver | None) -> bool:
    """Whether anything was merged before this learner joined. Only the first process knows."""
    newest = [] if driver is None else list(driver.newest.values())
    return bool(ranks.exchange(any(held.version > 0 for held in newest))[0])


def _start_optimizers(
    ranks: Ranks | Alone, local: LocalModel, scaled: Sequence[ScaledSteps], is_under_way: bool
) -> str:
    """Warm up the learning rate if the optimizers start without state in a run that is under way.
    Returns a sentence for the log.

    Atoll doesn't save optimizer state, but a trainer's own checkpoint may
    (docs/decisions/islands.md).
    """
    if any(ranks.exchange(has_state(local.optimizers))):
        return "the optimizer keeps its current state"
    if not is_under_way:
        return "the optimizer starts fresh, because the run is new"
    for steps in scaled:
        steps.warm_up()
    return f"the optimizer starts fresh, with a warm-up of {REWARM_STEPS} steps"


def endpoint_to(invite: str | Path | Invite, options: SiteOptions, name: str = "") -> Endpoint:
    """Work out from the invite how the learner `name` reaches the syncer. Raises JoinError."""
    try:
        found = invite if isinstance(invite, Invite) else find_invite(invite, options.join_s)
        return replace(endpoint_of(found), learner=name)
    except (AccessError, LinkError) as error:
        raise JoinError(str(error), is_temporary(error)) from None


# ---------------------------------------------------------------- checks before connecting


def _check_setup_and_name(ranks: Ranks | Alone, local: LocalModel, given_name: str) -> str:
    """Run `_check_setup` in every process. Returns the site's name, which they must agree on."""
    name = ranks.agreed(lambda: _check_setup(local, given_name, ranks.size))
    names = set(ranks.exchange(name))
    if len(names) > 1:
        said = ", ".join(sorted(names))
        raise JoinError(f"all of a site's processes must use the same name, but got {said}")
    return name


def _check_setup(local: LocalModel, name: str, num_processes: int) -> str:
    """Before connecting, raise JoinError for a setup that can't work. Returns the name to use."""
    merged = local.merged()
    modules = modules_of(local.model)
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in modules):
        raise JoinError(
            "FullyShardedDataParallel hides the model's parameters: shard the model with "
            "torch.distributed.fsdp.fully_shard. With accelerate, set fsdp_version: 2, and with a "
            'Trainer, fsdp_config={"version": 2}'
        )
    if local.engine is None:
        refuse_unrelated(local.optimizers, merged.values())
        refuse_fp16(local.optimizers)
        CopySearch(local.optimizers).check_and_wait()
    if not name and num_processes > 1:
        raise JoinError(
            "a multi-process site needs a name: pass join(..., name='...'), the same in "
            "every process and after every restart"
        )
    name = name or _host_name()
    if not is_name(name):
        raise JoinError(
            f"{name!r} can't be a site's name: use 1 to {LONGEST_NAME} letters, digits, - and _"
        )
    return name


def _host_name() -> str:
    """The hostname, made into a valid name. It is the default name of a learner."""
    return re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname())[:LONGEST_NAME] or "learner"


# ---------------------------------------------------------------- this process


def _trained_norms(layout: Layout, weights: Weights) -> dict[str, Tensor]:
    """Copies of the norm weights that are no longer all equal, which means they were trained.

    They are small, and they tell two pretrained models apart. Other layers are unreliable for this,
    because they may be freshly initialised, like a classifier head.
    """
    norms = {tensor.name: weights[tensor.name] for tensor in layout.tensors if is_norm(tensor)}
    return {name: norm.detach().clone() for name, norm in norms.items() if (norm != norm[:1]).any()}


def _were_replaced(own_norms: Mapping[str, Tensor], weights: Weights) -> bool:
    """Whether the model no longer has its `_trained_norms`, beyond rounding between dtypes."""
    return not all(
        torch.allclose(weights[name], norm, rtol=0.01) for name, norm in own_norms.items()
    )


def _start_of(ranks: Ranks | Alone, local: LocalModel, run: AgreedRun, weights: Weights) -> Start:
    """Decide whether this site's weights are freshly initialised or pretrained. The syncer can't
    wait to see for itself: on a slow link, the initial weights only arrive after much of the
    training.
    """
    # The tensors whose values aren't all equal, in any process. A fresh norm layer's are equal.
    varied = set().union(*ranks.exchange(sorted(varied_among(weights))))
    if run.terms.start == "auto" and was_loaded_by_name(local.model):
        return "trained"
    return start_of(run.layout, varied, run.terms.start, num_values(local.frozen()))[0]


def _make_processes(
    ranks: Ranks | Alone,
    local: LocalModel,
    run: AgreedRun,
    name: str,
    options: SiteOptions,
    plan: Plan | None,
) -> OneProcess | Together:
    """Create the object that copies and installs fragments in this process. On rank 0, also create
    the driver, and queue its request to join.
    """
    channel = Channel()
    folder = None
    if options.checkpoint is not None:
        folder = options.checkpoint / f"{name}.{ranks.rank}.model"
    operations = operations_for(
        ranks, run.layout, ranks.agreed(local.weights), channel, run.run_id, folder
    )
    saved = saved_versions(ranks, operations)
    operations.saved.description = ShardDescription(
        run=run.name,
        run_id=run.run_id,
        rank=ranks.rank,
        num_processes=ranks.size,
        boxes=dict(operations.model.division.boxes[ranks.rank]),
        layout=run.layout.to_dict(),
        files=run.files,
    )
    start = _start_of(ranks, local, run, operations.model.tensors)
    driver = None
    if run.endpoint is not None:
        process = _process_name(operations.model.device, ranks.size)
        is_reinforcement = run.terms.job.training == "reinforcement"
        training = kind_of_training(start, local.optimizers, plan, is_reinforcement)
        driver = LearnerDriver(run.endpoint, run.terms, options, operations, channel)
        driver.newest.update(saved)  # so that only the changes since then are downloaded
        # Starting a site by hand resumes a suspended run. Under `atoll up` it doesn't, because the
        # site may only be starting late.
        driver.tell(
            JoinAsked(
                process,
                plan,
                may_use_own=not saved,
                training=training,
                resumes=not site.is_under_up(),
            )
        )
    if isinstance(ranks, Alone):
        assert driver is not None, "the first process talks to the syncer"
        return OneProcess(operations, driver)
    return Together(ranks, operations, channel, driver)


def _claims_of(run: AgreedRun, name: str, local: LocalModel) -> set[object]:
    """What this learner can't share with another in this process: its name and its parameters."""
    claims: set[object] = {(run.run_id, name), *addresses_of(local.merged().values())}
    claims.discard(0)  # the address of every empty shard
    return claims


def _close_earlier_learners(claims: set[object]) -> None:
    """Close any earlier learner in this process that has the same name or the same model.

    This happens when a notebook cell is rerun. Two learners would overwrite each other's
    parameters, or kick each other out of the run.
    """
    for earlier, theirs in list(_joined.items()):
        if not earlier.is_closed and not claims.isdisjoint(theirs):
            log.info("%s is rejoining in this process: closing the earlier learner", earlier.name)
            with suppress(LinkError):  # it is closed either way
                earlier.close(why="this process is rejoining")


def _data_group(ranks: Ranks | Alone, same_data: dist.ProcessGroup | None) -> DataGroup:
    """Which part of the data this process trains on. Only one process per part counts tokens."""
    peers = [ranks.rank] if same_data is None else dist.get_process_group_ranks(same_data)
    leader = min(peers)  # a group is identified by its lowest rank
    leaders = sorted(set(ranks.exchange(leader)))
    return DataGroup(
        group=leaders.index(leader), num_groups=len(leaders), counts_tokens=leader == ranks.rank
    )


def _seed_the_process(who: Membership, incarnation: int) -> None:
    """Reseed torch, Python and NumPy, differently for each site and each time that it joins.

    Scripts usually have the same seed at every site. Without this, all learners would draw the same
    batches, and a restarted learner would repeat its earlier batches.
    """
    forget_common_seed()
    seed = who.own_seed(f"{torch.initial_seed()}/{who.name}/{incarnation}")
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


def _process_name(device: torch.device, num_devices: int) -> str:
    """A unique name for this process, which also tells people where it runs."""
    get_name = getattr(getattr(torch, device.type, None), "get_device_name", None)
    hardware = device.type if get_name is None else get_name(device)
    many = f"{num_devices} x " if num_devices > 1 else ""
    this = f"{os.getpid()}-{uuid.uuid4().hex[:12]}"
    return f"{this} on {socket.gethostname()}, {many}{hardware}"[:LONGEST_PROCESS]


def count_processes() -> int:
    """How many processes this learner has."""
    if not (dist.is_available() and dist.is_initialized()):
        if os.environ.get("WORLD_SIZE", "1") != "1":
            log.warning(
                "this is one of %s processes, but torch.distributed isn't initialised, so each is "
                "a separate site. To combine them, call init_process_group() before join()",
                os.environ["WORLD_SIZE"],
            )
        return 1
    return dist.get_world_size()


def _show_log() -> None:
    """Print Atoll's log, unless the program has set up logging itself."""
    logger = logging.getLogger("atoll")
    if logger.handlers or logging.getLogger().handlers:
        return
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("%(asctime)s atoll %(levelname)s: %(message)s"))
    handler.addFilter(lambda _: not logging.getLogger().handlers)
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
