"""`join`: creates a learner and loads the run's current parameters into its model.

`join_with` has the steps in order, and is also what `Site.join` calls. It may wait for the syncer,
and logs why.

    1. check the site's own setup, and its model         `setup_check.py`, `site_model.py`
    2. get the run's settings, and compare the models    `agreement.py`
    3. check that it fits, and build the learner's parts `distributed/storage.py`, `assembly.py`
    4. enter the run, and wait for its weights
    5. prepare the optimizers, and reseed                `seeding.py`

If a learner has several processes, all of them call `join`, and only rank 0 talks to the syncer.
Whatever can fail in just one process runs inside `ranks.agreed(...)`, so that all processes raise
the same error within seconds. `ranks.exchange(value)` returns every process's value, by rank.

The *driver* is the thread that talks to the syncer, and the *supervisor* is `atoll run`, which
restarts a crashed site. A run's *terms* are its settings, as the syncer sends them.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn

from atoll.common.links import LinkError
from atoll.common.links.endpoint import Endpoint, endpoint_of, find_invite
from atoll.common.protocol import AccessError, site
from atoll.common.protocol.invite import Invite
from atoll.core.plans import Plan
from atoll.core.reasons import SUSPENDED
from atoll.errors import is_temporary
from atoll.learner.agreement import AgreedRun, agree_on_run
from atoll.learner.assembly import (
    coordinate_processes,
    hook_optimizers,
    make_membership,
    make_model_access,
    make_scaled_steps,
    make_spot_checks,
)
from atoll.learner.channel import Channel
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.split_model import SplitModel
from atoll.learner.distributed.storage import Storage, check_syncer_disk, choose_storage
from atoll.learner.distributed.zero import set_accumulation
from atoll.learner.driver import LearnerDriver
from atoll.learner.errors import JoinError, short_traceback
from atoll.learner.first_contact import contact_syncer, join_error
from atoll.learner.learner import Learner
from atoll.learner.learning_rate import set_current
from atoll.learner.leave_signal import require_main_thread
from atoll.learner.local_model import LocalModel, unwrapped
from atoll.learner.optimizer_facts import adam_groups, has_state, kind_of_training, with_optimizers
from atoll.learner.optimizers import addresses_of
from atoll.learner.pretrained import kind_of_start, trained_norms, were_replaced
from atoll.learner.run_terms import RunTerms
from atoll.learner.runtime import LearnerRuntime
from atoll.learner.scaled_steps import REWARM_STEPS, ScaledSteps
from atoll.learner.seeding import seed_process
from atoll.learner.setup_check import check_setup_and_name, host_name
from atoll.learner.site_model import site_model
from atoll.learner.site_options import SiteOptions, with_environment, with_same_data

JOINED = "%s joined run %r at %s; %s; Python, NumPy and torch were reseeded"
OTHER_WEIGHTS = (
    "%s: this model's pretrained weights were replaced, because the run started with different "
    "ones. To fine-tune this model, load it at every site, and start a new run"
)
NOT_LONGER = (
    "the run has ended, so there is nothing to continue. Make it longer, with --steps or in the "
    "trainer's config, or start a new run with --new"
)
log = logging.getLogger("atoll.learner")
_claims_by_learner = WeakKeyDictionary[LearnerRuntime, set[object]]()
"""For each learner in this process: its name in its run, and the addresses of its parameters. Two
open learners can't share any of these.
"""


@short_traceback
def join(
    model: nn.Module | SplitModel | None,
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

    With several processes, `model` may use DDP, FSDP, DTensors or DeepSpeed's ZeRO. If it is split
    in any other way, such as into pipeline stages, pass a `SplitModel`.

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
    require_main_thread(options.leave_on)
    ranks = _connect_ranks(options)

    # Check this site's own setup, before anything is sent.
    local = ranks.agreed(local.inside_deepspeed)  # finds the DeepSpeed engine, if there is one
    listing = ranks.agreed(lambda: local.list_pieces(ranks))
    name = check_setup_and_name(ranks, local, listing.weights, name)
    model = site_model(ranks, listing, local.is_split)
    options = with_same_data(options, local.modules)
    until_s = time.monotonic() + options.join_s

    # Get the run's settings, and check that the model matches the run's.
    endpoint = ranks.agreed(lambda: endpoint_to(invite, options, name) if ranks.is_first else None)
    run = agree_on_run(ranks, local, model, endpoint, until_s)

    # Build the learner.
    claims = _claims_of(run, name, [*local.parameters(), *listing.weights.tensors()])
    _close_earlier_learners(claims)
    if plan is not None:
        plan = with_optimizers(plan, local.optimizers, run.rate_ceiling)
        _set_deepspeed_accumulation(ranks, local, plan)
    start = kind_of_start(ranks, local, run, model)  # new or pretrained weights
    is_reinforcement = run.terms.job.training == "reinforcement"
    training = kind_of_training(start, local.distinct_optimizers, plan, is_reinforcement)
    access = make_model_access(ranks, local, model, run)
    folder = options.checkpoint and options.checkpoint / f"{name}.{ranks.rank}.model"
    storage = choose_storage(ranks, access, run.terms, folder, is_new_model=start == "new")
    processes = coordinate_processes(ranks, access, storage, run, options, plan, training)
    spot_checks = make_spot_checks(ranks, local, model, name, processes)
    membership = make_membership(ranks, run, name, options, plan)
    scaled = make_scaled_steps(local, run, processes.channel)
    hooks = hook_optimizers(local.optimizers, processes, spot_checks, scaled)
    learner = LearnerRuntime(processes, membership, local.optimizers, spot_checks, hooks)
    _claims_by_learner[learner] = claims

    # Enter the run. This replaces the model's weights with the run's.
    own_norms = trained_norms(listing.weights)
    _enter(learner, processes.channel, run, options.join_s)
    if run.terms.checks_resources and not learner.why_over:
        with _closing_on_error(learner):  # only now has the syncer said how long the run is
            _check_syncer_disk(ranks, run, storage, processes.channel.progress.extent.rounds)
    site.tell_supervisor("joined")

    # Get ready for the first step, unless the run has already ended.
    if learner.why_over:
        _refuse_if_meant_to_train(learner)
    else:
        with _closing_on_error(learner):
            # `done_before` is above 0 if this run continues from an earlier run's model.
            is_under_way = _has_merged(ranks, processes.driver) or run.terms.done_before > 0
            optimizer_note = _start_optimizers(ranks, local, scaled, is_under_way)
            seed_process(membership, learner.incarnation)
            if run.endpoint is not None:  # only rank 0 logs
                log.info(JOINED, name, run.name, run.endpoint, optimizer_note)
                if not is_under_way and were_replaced(own_norms, listing.weights):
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
        endpoint = endpoint_to(invite, options, name or host_name())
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


def _enter(learner: LearnerRuntime, channel: Channel, run: AgreedRun, limit_s: float) -> None:
    """Enter the run, and wait until the model has every fragment. Raises JoinError."""
    why = learner.enter_run(limit_s)
    if not why:
        return
    if channel.crash is not None:  # one of Atoll's threads has crashed
        retryable = is_temporary(channel.crash)
        raise join_error(run.name, run.endpoint, why, retryable) from channel.crash
    if channel.over is not None and channel.over.code == SUSPENDED and site.is_supervised():
        site.go_home(channel.over)  # exits, and tells the supervisor not to restart this site
    timed_out = channel.over is None  # otherwise the syncer has refused this site
    if timed_out:
        why += f" (gave up after {limit_s:g} s)"
    error = join_error(run.name, run.endpoint, why, retryable=timed_out)
    # Pass on the facts of a refusal, so that nobody has to parse its text.
    error.encoded_problem = channel.over.encoded_problem if channel.over else ""
    raise error from None


def _check_syncer_disk(
    ranks: Ranks | Alone, run: AgreedRun, storage: Storage, num_rounds: int
) -> None:
    """Raise JoinError in all processes if the first finds the syncer's disk too small."""

    def check() -> None:
        if ranks.is_first:
            check_syncer_disk(run.terms.syncer_needs, storage.syncer_room_bytes, num_rounds)

    ranks.agreed(check)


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
    return bool(ranks.exchange(any(fragment.version > 0 for fragment in newest))[0])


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
    # Each Adam's `eps` takes an exchange between all processes, so it needs a partner in each.
    adams = [steps for steps, it in zip(scaled, local.optimizers, strict=True) if adam_groups(it)]
    with_partners = adams[: min(ranks.exchange(len(adams)))]
    for steps in scaled:
        steps.warm_up(ranks.exchange if steps in with_partners else None)
    return f"the optimizer starts fresh, with a warm-up of {REWARM_STEPS} steps"


def endpoint_to(invite: str | Path | Invite, options: SiteOptions, name: str = "") -> Endpoint:
    """Work out from the invite how the learner `name` reaches the syncer. Raises JoinError."""
    try:
        found = invite if isinstance(invite, Invite) else find_invite(invite, options.join_s)
        return replace(endpoint_of(found), learner=name)
    except (AccessError, LinkError) as error:
        raise JoinError(str(error), is_temporary(error)) from None


def _claims_of(run: AgreedRun, name: str, tensors: Sequence[Tensor]) -> set[object]:
    """What this learner can't share with another in this process: its name and its parameters."""
    claims: set[object] = {(run.run_id, name), *addresses_of(tensors)}
    claims.discard(0)  # the address of every empty shard
    return claims


def _close_earlier_learners(claims: set[object]) -> None:
    """Close any earlier learner in this process that has the same name or the same model.

    This happens when a notebook cell is rerun. Two learners would overwrite each other's
    parameters, or kick each other out of the run.
    """
    for earlier, theirs in list(_claims_by_learner.items()):
        if not earlier.is_closed and not claims.isdisjoint(theirs):
            log.info("%s is rejoining in this process: closing the earlier learner", earlier.name)
            with suppress(LinkError):  # it is closed either way
                earlier.close(why="this process is rejoining")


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
    # Go quiet if the program sets up logging later. Otherwise every line would appear twice.
    handler.addFilter(lambda _: not logging.getLogger().handlers)
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
