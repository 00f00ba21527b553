"""`join`: creates a learner and loads the run's current parameters into its model.

`join_with` has the steps in order, and is also what `Site.join` calls. It may wait for the syncer,
and logs why.

If a learner has several processes, all of them call `join`, and only rank 0 talks to the syncer.
Whatever can fail in just one process runs inside `ranks.agreed(...)`, so that all processes raise
the same error within seconds. A *layout* lists the model's tensors, and how they are divided into
fragments. It has to be the same at every site.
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
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from math import inf, prod
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from atoll.common.links import LinkBrokenError, LinkError, RefusedError
from atoll.common.links.endpoint import Endpoint, endpoint_of, find_invite
from atoll.common.protocol import AccessError, site
from atoll.common.protocol.invite import Invite
from atoll.common.protocol.model_files import ModelFiles
from atoll.core import problems
from atoll.core.events import JoinAsked
from atoll.core.explain import explain
from atoll.core.ids import LONGEST_NAME, is_name
from atoll.core.plans import Plan
from atoll.core.reasons import SUSPENDED
from atoll.errors import is_temporary
from atoll.learner.data import DataGroup
from atoll.learner.distributed.one_process import OneProcess
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.saved_shard import ShardDescription
from atoll.learner.distributed.setup import operations_for, saved_versions
from atoll.learner.distributed.together import Together
from atoll.learner.distributed.weights import Weights, modules_of, reshard
from atoll.learner.distributed.zero import ZeroSteps, ZeroWeights, engine_of, set_accumulation
from atoll.learner.driver import Channel, LearnerDriver
from atoll.learner.errors import JoinError, short_traceback
from atoll.learner.learner import Learner
from atoll.learner.learning_rate import set_current
from atoll.learner.leave_signal import require_main_thread
from atoll.learner.model_files import files_of, was_loaded_by_name
from atoll.learner.optimizers import CopySearch, addresses_of, refuse_fp16, refuse_unrelated
from atoll.learner.run_terms import OTHER_INVITE, FirstContact, RunTerms
from atoll.learner.runtime import LearnerRuntime, Membership
from atoll.learner.scaled_steps import (
    REWARM_STEPS,
    ScaledSteps,
    has_state,
    kind_of_training,
    rate_ceiling,
    with_optimizers,
)
from atoll.learner.site_options import SiteOptions, with_environment
from atoll.learner.spot_checks import SpotChecks
from atoll.tensors import Layout, first_difference
from atoll.tensors.describe import (
    canonical_tensors,
    describe,
    digest,
    num_values,
    shape_of,
    tensors_of,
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
    invite, name = invite_or_default(invite), name or os.environ.get(site.NAME, "")
    options = with_environment(options)
    until_s = time.monotonic() + options.join_s
    require_main_thread(options.leave_on)
    ranks = _connect_ranks(options)

    # Check this site's own setup, before anything is sent.
    local = ranks.agreed(local.inside_deepspeed)
    name = _check_setup_and_name(ranks, local, name)
    if ranks.size > 1:
        reshard(local.model)

    # Get the run's settings, and check that the model matches the run's.
    endpoint = ranks.agreed(lambda: endpoint_to(invite, options, name) if ranks.is_first else None)
    run = _agree_on_run(ranks, local, endpoint, until_s)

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
            is_under_way = _has_merged(ranks, processes.driver) or run.terms.done_before > 0
            how = _start_optimizers(ranks, local, scaled, is_under_way)
            _seed_the_process(who, learner.incarnation)
            if run.endpoint is not None:
                log.info(JOINED, name, run.name, run.endpoint, how)
                if not is_under_way and _were_replaced(own_norms, access.tensors):
                    log.warning(OTHER_WEIGHTS, name)
            learner.notice.listen(options.leave_on)
    set_current(learner)
    return learner


@short_traceback
def terms_of(invite: str | Path | Invite, name: str, options: SiteOptions) -> RunTerms:
    """Ask the syncer for the run's settings, without joining. All of a site's processes call this
    together. Raises JoinError.
    """
    _show_log()
    invite, name = invite_or_default(invite), name or os.environ.get(site.NAME, "")
    ranks = _connect_ranks(options)

    def ask() -> object:
        if not ranks.is_first:
            return None
        endpoint = endpoint_to(invite, options, name or _host_name())
        with _contact(endpoint, time.monotonic() + options.join_s) as syncer:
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
    ranks: Ranks | Alone, run: _Run, name: str, options: SiteOptions, plan: Plan | None
) -> Membership:
    """Collect the facts about this learner that stay fixed while it is in the run."""
    data_group = _data_group(ranks, options.same_data)
    has_ceiling = plan is not None and plan.job.optimizer == "adam"
    ceiling = run.rate_ceiling if has_ceiling else inf
    return Membership(name, run.name, run.terms, options.leave_s, data_group, plan, ceiling)


def _scaled_steps(local: LocalModel, run: _Run, channel: Channel) -> list[ScaledSteps]:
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
        access.overlaps = bool(optimizers)
    return hooks


def _enter(learner: LearnerRuntime, channel: Channel, run: _Run, limit_s: float) -> None:
    """Enter the run, and wait until the model has every fragment. Raises JoinError."""
    why = learner.enter_run(limit_s)
    if not why:
        return
    if channel.cause is not None:
        retryable = is_temporary(channel.cause)
        raise _cannot_join(run.name, run.endpoint, why, retryable) from channel.cause
    if channel.over is not None and channel.over.code == SUSPENDED and site.is_supervised():
        site.go_home(channel.over)
    is_late = channel.over is None
    if is_late:
        why += f" (gave up after {limit_s:g} s)"
    error = _cannot_join(run.name, run.endpoint, why, retryable=is_late)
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
        learner.close(0.0, "it couldn't join", is_done=False)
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


# ---------------------------------------------------------------- what to merge


@dataclass(frozen=True, slots=True)
class LocalModel:
    """The model, optimizers and tokenizer that this process passed to `join`."""

    model: nn.Module | None
    optimizers: Sequence[torch.optim.Optimizer]
    params: Mapping[str, Tensor] | None
    tokenizer: Any
    engine: Any = None
    """The DeepSpeed engine, if its optimizer trains a copy of the weights."""

    def inside_deepspeed(self) -> LocalModel:
        """Return a copy that has the module inside a DeepSpeed engine as its model. If the engine
        trains its own copy of the weights, its optimizer also replaces the given ones.
        """
        engine, model = engine_of(self.merged().values()), self.model
        if type(model).__name__ == "DeepSpeedEngine":
            model = model.module  # type: ignore[assignment,union-attr]
        optimizers = self.optimizers if engine is None else [ZeroSteps.of(engine)]
        return replace(self, model=model, optimizers=optimizers, engine=engine)

    def weights(self) -> Weights:
        """Where this process keeps the values to merge."""
        if self.engine is not None:
            return ZeroWeights(self.tensors(), self.engine)
        return Weights(self.tensors(), self.model)

    def frozen(self) -> Mapping[str, Tensor]:
        """The tensors that aren't merged, but have to be the same at every site."""
        return {} if self.model is None or self.params is not None else describe(self.model).frozen

    def merged(self) -> Mapping[str, Tensor]:
        """The tensors to merge, under the names that the script gave them."""
        if self.params is not None:
            return self.params
        if self.model is not None:
            return dict(self.model.named_parameters())
        raise JoinError("there is nothing to merge: pass a model, or params={name: tensor}")

    def tensors(self) -> Mapping[str, Tensor]:
        """The tensors to merge, under the names that the run uses."""
        if self.params is not None:
            return canonical_tensors(self.params)
        assert self.model is not None, "one of the two is given"
        return tensors_of(self.model)

    def layout(self, terms: RunTerms, embeddings: Sequence[str]) -> Layout:
        """The layout of the whole model, even if this process only has a shard. The digests of
        frozen tensors are left blank.
        """
        if self.params is not None:
            return Layout.from_tensors(self.params, terms.protocol.P, embeddings)
        assert self.model is not None, "one of the two is given"
        specs, blank = describe(self.model).specs, dict.fromkeys(self.frozen(), "")
        return Layout.from_specs(specs, terms.protocol.P, blank)


def unwrapped(
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None,
) -> Sequence[torch.optim.Optimizer]:
    """Return the optimizers as a sequence, without wrappers such as accelerate's and
    Lightning's.
    """
    if optimizer is None:
        return ()
    found = []
    optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
    for given in optimizers:
        inner = getattr(given, "optimizer", None)  # accelerate and Lightning wrap it like this
        found.append(given if inner is None or inner.state is not given.state else inner)
    return found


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


def _refuse_different_model(
    layout: Layout, dtypes: Mapping[str, str], first_layout: Layout, first_dtypes: Mapping[str, str]
) -> None:
    """Raise JoinError if this process has a different model than the first one."""
    difference = first_difference(layout, first_layout, ("this process", "rank 0"))
    if difference is None:
        for name, dtype in dtypes.items():
            if dtype != first_dtypes[name]:
                difference = f"{name} is {dtype} in this process and {first_dtypes[name]} in rank 0"
    if difference is not None:
        raise JoinError(
            f"this process has a different model than rank 0: {difference}. Every process needs "
            "the whole model, either replicated or sharded. Pipeline parallelism isn't supported"
        )


# ---------------------------------------------------------------- the run


@dataclass(frozen=True, slots=True)
class _Run:
    """The run to join. Only the first process has an `endpoint`, and the model's `files`."""

    name: str
    run_id: str
    endpoint: Endpoint | None
    terms: RunTerms
    layout: Layout
    files: ModelFiles
    rate_ceiling: float
    """The highest learning rate to which the run's factor may raise Adam's (`scaled_steps.py`)."""


def _agree_on_run(
    ranks: Ranks | Alone, local: LocalModel, endpoint: Endpoint | None, until_s: float
) -> _Run:
    """Get the run's settings, and make sure that every process has the run's layout."""

    def ask_for_terms() -> object:
        if endpoint is None:
            return None
        with _contact(endpoint, until_s) as syncer:
            # We can't tell which plain tensors are embeddings, so ask the run's layout.
            theirs = None if local.params is None else syncer.layout()
            specs = () if theirs is None else theirs.tensors
            embeddings = [spec.name for spec in specs if spec.kind == "embedding"]
            numel = sum(prod(shape_of(tensor)) for tensor in local.tensors().values())
            terms = syncer.terms().for_model(numel)
            return msgspec.to_builtins((endpoint.run, endpoint.run_id, terms, embeddings))

    def lay_out() -> Layout:
        for name, tensor in local.tensors().items():
            if tensor.is_meta:
                raise JoinError(
                    f"{name} is on the meta device and has no values: call "
                    "model.to_empty(device=...) and initialise or load the weights first"
                )
        return replace(local.layout(terms, embeddings), tile_numel=terms.tile_numel)

    def send_layout() -> tuple[dict[str, str], ModelFiles]:
        if endpoint is None:
            return {}, ModelFiles()
        with _contact(endpoint, until_s) as syncer:
            theirs = syncer.agree(layout)
            files = files_of(local.model, local.tensors(), local.tokenizer)
            wrong = terms.conventions and files.misfit(terms.conventions)
            if terms.conventions is None or wrong:
                syncer.send_model_files(files)
            if wrong:  # raise even if the syncer didn't refuse the files
                raise LinkError(wrong, retryable=False)
        return dict(theirs.frozen_digests), files

    answer = ranks.exchange(ranks.agreed(ask_for_terms))[0]
    name, run_id, terms, embeddings = msgspec.convert(answer, tuple[str, str, RunTerms, list[str]])
    layout = ranks.agreed(lay_out)
    dtypes = {name: str(tensor.dtype) for name, tensor in local.tensors().items()}
    described = ranks.exchange([layout.fingerprint(), dtypes])
    if any(description != described[0] for description in described):
        first_layout = Layout.from_dict(ranks.exchange(layout.to_dict())[0])
        ranks.agreed(lambda: _refuse_different_model(layout, dtypes, first_layout, described[0][1]))
    layout = replace(layout, frozen_digests=_digests(ranks, local.frozen()))
    frozen, files = ranks.agreed(send_layout)
    layout = replace(layout, frozen_digests=ranks.exchange(frozen)[0])
    ceiling = inf if terms.is_factor_fixed else rate_ceiling(layout)
    return _Run(name, run_id, endpoint, terms, layout, files, ceiling)


def _digests(ranks: Ranks | Alone, frozen: Mapping[str, Tensor]) -> dict[str, str]:
    """Compute the digests of the frozen tensors. A base model is large, so the processes divide the
    tensors among themselves.
    """

    def own_digests() -> dict[str, str]:
        own = {}
        for number, (name, tensor) in enumerate(frozen.items()):
            is_my_turn = number % ranks.size == ranks.rank
            found = digest(name, tensor, is_my_turn)  # all have to call it, to gather the tensor
            if is_my_turn:
                own[name] = found
        return own

    by_name = ChainMap(*ranks.exchange(ranks.agreed(own_digests)))
    return {name: by_name[name] for name in frozen}


@contextmanager
def _contact(endpoint: Endpoint, until_s: float) -> Iterator[FirstContact]:
    """A connection to the syncer. Errors inside the block become a JoinError."""
    try:
        with closing(FirstContact(endpoint, until_s)) as syncer:
            yield syncer
    except (LinkError, ValueError) as error:
        raise _cannot_join(endpoint.run, endpoint, error) from None


def _cannot_join(
    run: str, endpoint: Endpoint | None, why: str | Exception, retryable: bool = False
) -> JoinError:
    """Build the JoinError to raise. It names the run, the address and the fix, if known."""
    # The message of a broken link already has the address.
    at = "" if endpoint is None or isinstance(why, LinkBrokenError) else f" at {endpoint}"
    if isinstance(why, Exception):
        retryable = is_temporary(why)
    if isinstance(why, LinkBrokenError) and not (endpoint and endpoint.store):
        why = explain(problems.SyncerUnreachable(str(why)), site.audience())
    elif isinstance(why, RefusedError) and why.status == 401:
        why = OTHER_INVITE
    return JoinError(f"can't join run {run!r}{at}: {why}", retryable)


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


def _start_of(ranks: Ranks | Alone, local: LocalModel, run: _Run, weights: Weights) -> Start:
    """Decide whether this site's weights are freshly initialised or pretrained. The syncer can't
    wait to see for itself: on a slow link, the initial weights only arrive after much of the
    training.
    """
    varied = set().union(*ranks.exchange(sorted(varied_among(weights))))
    if run.terms.start == "auto" and was_loaded_by_name(local.model):
        return "trained"
    return start_of(run.layout, varied, run.terms.start, num_values(local.frozen()))[0]


def _make_processes(
    ranks: Ranks | Alone,
    local: LocalModel,
    run: _Run,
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
        driver.newest.update(saved)
        # Starting a site by hand resumes a suspended run. Under `atoll up` it doesn't, because the
        # site may only be starting late.
        driver.tell(JoinAsked(process, plan, not saved, training, resumes=not site.is_under_up()))
    if isinstance(ranks, Alone):
        assert driver is not None, "the first process talks to the syncer"
        return OneProcess(operations, driver)
    return Together(ranks, operations, channel, driver)


def _claims_of(run: _Run, name: str, local: LocalModel) -> set[object]:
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
    groups = sorted(set(ranks.exchange(min(peers))))
    return DataGroup(groups.index(min(peers)), len(groups), min(peers) == ranks.rank)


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
