"""Joins a run from a training loop that Atoll knows nothing about. This is a best effort.

An optimizer's first step shows that training has begun, and which parameters are trained. The model
is the outermost module that has them all and isn't a wrapper, because the export has to load into
it by name. With LoRA, the smallest such module is often only the list of blocks.

A loop may have several optimizers, as in a GAN. Their updates are skipped until each has stepped
once. Then the last one is known, after whose step it is safe to install new weights, and the model
joins as it was initialised.
"""

from __future__ import annotations

import gc
import logging
import math
import os
import secrets
from collections.abc import Iterable
from typing import Any, TypeVar
from weakref import WeakSet
from zlib import crc32

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, RandomSampler

from atoll.core.plans import SitePlan
from atoll.core.settings import LARGEST_BUDGET
from atoll.integrations.auto.last_lines import LastLines, drop_gradients
from atoll.integrations.auto.script_loop import ScriptLoop, read_loop
from atoll.integrations.trainers import leave_if_told, shuffle_per_learner
from atoll.learner import JoinError, Learner, join
from atoll.learner.attach import Forwards, after_each_step
from atoll.learner.learning_rate import current_learner
from atoll.protocol import site

T = TypeVar("T")
MAX_SKIPPED = 20
"""How many steps to wait for an optimizer that hasn't stepped yet. It may never be used."""
FOUND = (
    "found %s, trained by %s. Atoll doesn't know this training loop: its learning rate follows its "
    "own steps, and what it tests or saves on the way includes work that isn't merged"
)
WHOLE_LOOP = "the run has no --steps, so each site goes through its whole loop: up to %d steps"
PART_OF_LOOP = (
    "what is left of the run is shorter than this loop's %d steps. If the learning rate has a "
    "schedule, that will be cut off, which harms the model: then shorten the loop instead"
)
WRAPPERS = (
    "DataParallel",
    "DeepSpeedEngine",
    "DistributedDataParallel",
    "GradSampleModule",
    "OptimizedModule",
    "_FabricModule",
)
"""Modules that only say how the model inside them runs."""
LISTS = (nn.ModuleList, nn.ModuleDict)
BY_HAND = "Call atoll.attach(model, optimizer) in the script instead"

log = logging.getLogger("atoll.learner")
_shuffled = WeakSet[DataLoader[Any]]()


class AnyLoop:
    """Watches the steps of all optimizers in this process."""

    def __init__(self) -> None:
        self._learner: Learner | None = None
        self._trained: dict[Optimizer, set[int]] = {}
        """The parameters of each optimizer that has stepped, in the order of their first steps."""
        self._num_skipped = 0

    @property
    def is_ours(self) -> bool:
        """False if the script has joined by itself."""
        return current_learner() is self._learner

    def before_step(self, optimizer: Optimizer) -> None:
        """Join, once all optimizers are known."""
        if not self.is_ours or (self._learner is not None and optimizer in self._trained):
            return
        trained = _trained_by(optimizer)
        if not trained:
            return  # it optimizes something else, such as an adversarial input
        if self._learner is not None:
            site.refuse(
                f"the command began to train with a second {type(optimizer).__name__}, which "
                f"isn't part of the run. A run trains one model once. {BY_HAND}"
            )
        self._trained[optimizer] = trained
        self._num_skipped += 1
        drop_gradients(optimizer)
        is_waiting = any(
            other not in self._trained and _trained_by(other) for other in _all(Optimizer)
        )
        if not is_waiting or self._num_skipped >= MAX_SKIPPED:
            self._join()

    def before_forward(self, engine: Any) -> None:
        """Join with a DeepSpeed engine that is about to train, unless it has no ZeRO."""
        is_first = self.is_ours and self._learner is None and torch.is_grad_enabled()
        if is_first and engine.zero_optimization():
            self._take_part([engine.module], [engine.optimizer])

    def _join(self) -> None:
        working = dict(self._trained)
        for optimizer, own in self._trained.items():
            of_others = [ids for other, ids in working.items() if other is not optimizer]
            if own <= set[int]().union(*of_others):  # a wrapper, which steps before its workers
                del working[optimizer]
        modules = [module for module in _all(nn.Module) if "_modules" in vars(module)]
        trained = set[int]().union(*working.values())
        owners = [_owner_of(own, trained, modules) for own in working.values()]
        if len(working) > 1:
            whole = _owner_of(trained, trained, modules)
            if hasattr(type(whole), "save_pretrained"):
                owners = [whole]
        models = [owner for owner in dict.fromkeys(owners) if owner is not None]
        if None in owners:
            site.refuse(f"an optimizer trains parameters of several separate modules. {BY_HAND}")
        self._take_part(models, list(working))

    def _take_part(self, models: list[nn.Module], working: list[Optimizer]) -> None:
        model = models[0] if len(models) == 1 else nn.ModuleList(models)
        loop = read_loop()
        plan = _plan_for(loop)
        try:
            learner = self._learner = join(model, working, plan=plan)
        except JoinError as error:  # the script might catch it, and train on alone
            raise SystemExit(f"atoll: {error}") from None
        if learner.data_group.group == 0:
            log.warning(FOUND, _names(models), _names(working))
            steps_left = learner.run_steps * (1 - learner.progress)
            if loop is not None and plan is not None:
                log.warning(WHOLE_LOOP, loop.num_steps)
            elif loop is not None and 0 < steps_left < (loop.num_steps or 0):
                log.warning(PART_OF_LOOP, loop.num_steps)
        forwards, last_lines = Forwards(learner), LastLines(learner, model, loop)
        last_lines.watch(models)
        for watched in models:
            forwards.watch(watched)

        def report_step() -> None:
            # A loop may never call the model as a whole. Then every step counts the same.
            tokens = forwards.end_step() or 1
            if not learner.step(tokens=tokens, loss=forwards.loss, applied=not self._num_skipped):
                leave_if_told(learner)
                last_lines.run_has_ended()
            self._num_skipped = 0

        after_each_step(learner, report_step)


def _plan_for(loop: ScriptLoop | None) -> SitePlan | None:
    """The run's length, if `atoll up` wasn't given one: enough for the whole loop at every site.

    A trainer's steps are divided among the sites. But this loop's learning rate follows its own
    steps, so with a part of them it would never get to the end of its schedule.
    """
    if loop is None or loop.num_steps is None or site.NUM_LOOPS not in os.environ:
        return None
    num_steps = math.ceil(loop.num_steps * float(os.environ[site.NUM_LOOPS]))
    return SitePlan(min(LARGEST_BUDGET, num_steps), ends_itself=True)


def shuffle_per_site(loader: DataLoader[Any]) -> None:
    """Give a loader an order of its own. The loop reads it before the learner has joined."""
    if loader in _shuffled:
        return
    _shuffled.add(loader)
    if isinstance(loader.sampler, RandomSampler) and loader.sampler.generator is None:
        loader.sampler.generator = torch.Generator().manual_seed(secrets.randbits(63))
    elif torch.is_grad_enabled():  # otherwise it is for evaluation
        shuffle_per_learner(loader, _seed_of_this_start())


def _seed_of_this_start() -> int:
    """A seed that all processes of this site share. If possible, it changes with every restart."""
    name = os.environ[site.NAME]
    mark = os.environ[site.EVENTS]  # new at each start, but different on each machine
    if os.environ.get("WORLD_SIZE") == os.environ.get("LOCAL_WORLD_SIZE"):
        return crc32(f"{name}{mark}".encode())
    if not dist.is_initialized() or dist.get_backend() == "mpi":  # no store to agree through
        return crc32(name.encode())
    store = dist.distributed_c10d._get_default_store()  # noqa: SLF001  # no public API
    return crc32(name.encode() + store.compare_set("atoll/start", "", mark))  # the first one wins


def _trained_by(optimizer: Optimizer) -> set[int]:
    groups = vars(optimizer).get("param_groups", ())  # it may not be initialised yet
    return {
        id(tensor)
        for group in groups
        for tensor in group["params"]
        if isinstance(tensor, nn.Parameter) and tensor.requires_grad
    }


def _owner_of(own: set[int], trained: set[int], modules: list[nn.Module]) -> nn.Module | None:
    """The model with one optimizer's `own` parameters. `trained` has those of all optimizers."""
    owners = [module for module in modules if own <= _ids_in(module)]
    owners.sort(key=lambda module: len(list(module.modules())))
    pretrained = [module for module in owners if hasattr(type(module), "save_pretrained")]
    if pretrained:
        return pretrained[-1]
    model = owners[0] if owners else None
    for outer in owners[1:]:
        if _has_spare_copy(outer, trained):
            break
        if not isinstance(outer, LISTS) and type(outer).__name__ not in WRAPPERS:
            model = outer
    return model


def _has_spare_copy(outer: nn.Module, trained: set[int]) -> bool:
    """Whether a module keeps an untrained copy of a trained network, such as a moving average or a
    target network. Each site updates its copy by itself, so the copy can't be part of the run.
    """
    if isinstance(outer, (*LISTS, nn.Sequential)):
        return False  # blocks look like copies of each other, and only some may be trained
    networks = [child for child in outer.children() if list(child.children())]
    forms = [_form_of(network) for network in networks if trained & _ids_in(network)]
    untrained = [module for module in outer.modules() if not trained & _ids_in(module)]
    return any(_form_of(module) in forms for module in untrained)


def _form_of(module: nn.Module) -> tuple[type, list[torch.Size]]:
    while type(module).__name__ in WRAPPERS:
        module = next(module.children())
    return type(module), [parameter.shape for parameter in module.parameters()]


def _ids_in(module: nn.Module) -> set[int]:
    return {id(parameter) for parameter in module.parameters()}


def _all(kind: type[T]) -> list[T]:
    return [thing for thing in gc.get_objects() if issubclass(type(thing), kind)]


def _names(things: Iterable[object]) -> str:
    return " and ".join(type(thing).__name__ for thing in things)
