"""Patches training libraries in a process that `atoll run` has started.

`boot/sitecustomize.py` calls each public function here with a library's module, right after that
module is imported. Its table `HOOKS` says which function belongs to which module. Other packages
can add their own functions with an entry point.

    join_*                            a known trainer gets Atoll's integration when it trains
    watch_optimizers, watch_engines   until then, `AnyLoop` watches for a script's own loop
    patch_*                           a library's streams can be divided like torch's
    separate_*, watch_uploads         sites don't overwrite each other's files or Hub repositories

A script that calls Atoll itself is left alone. `continue_curves` makes a restarted trainer's
logger, such as TensorBoard, continue the same curve instead of starting a new one. The supervisor
(`atoll run`) passes that curve's name in the environment variable `site.CURVE`.

The library is usually still being imported when these functions run, so most imports are deferred.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable
from functools import cache
from types import ModuleType
from typing import Any

from atoll.common.protocol import site
from atoll.learner.adapter import hub_pushes, own_files
from atoll.learner.adapter.written_files import note_written_files
from atoll.learner.patching import wrap
from atoll.learner.unedited.guess.command import data_source

_has_trainer = False
"""Whether a known trainer has started in this process."""
_any_loop: Any = None
"""The process's `AnyLoop`, once `_get_any_loop` has created it."""


def watch_optimizers(torch: ModuleType) -> None:
    """Hook into optimizers and data loaders, to detect a script's own training loop."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook

    from atoll.learner.dataloader import sampler_hook

    # Unlike `torch.compiler.disable`, this doesn't import the compiler, which takes seconds.
    @torch._disable_dynamo  # type: ignore[untyped-decorator]  # noqa: SLF001
    def before_step(optimizer: Any, *_: object) -> None:
        if not _has_trainer:
            _get_any_loop().before_step(optimizer)

    def may_be_any_loop() -> bool:
        """Whether this may still be a script's own loop, which doesn't call Atoll."""
        if _has_trainer:
            return False
        if _any_loop is None:  # no optimizer has stepped yet
            return not _has_learner()
        return bool(_any_loop.is_responsible)

    # Every training imports torch, so this is also the place for the general setup.
    os.environ[site.DATA_SOURCE] = data_source(sys.argv[1:])  # a digest of the data's arguments
    _forward_warnings()
    note_written_files()
    register_optimizer_step_pre_hook(before_step)
    sampler_hook.watch(may_be_any_loop)
    _seed_spawned_ranks(sys.modules["torch.multiprocessing.spawn"])
    if site.WAIT_FOR_OPTIMIZER not in os.environ:  # `atoll run --wait-for-optimizer`
        _watch_backward(torch.autograd)
    if torch.distributed.is_available():
        _watch_process_group(torch.distributed)


def _seed_spawned_ranks(spawn: ModuleType) -> None:
    """Processes from `torch.multiprocessing.spawn` train, so they get the common seed, unlike the
    other children of a script (`boot/sitecustomize.py`).
    """

    def start_processes(original: Callable[..., Any], *args: Any, **options: Any) -> Any:
        before = os.environ.pop(site.LAST_ARGUMENT, "")
        try:
            return original(*args, **options)
        finally:
            os.environ[site.LAST_ARGUMENT] = before

    wrap(spawn, "start_processes", start_processes)


def _watch_backward(autograd: ModuleType) -> None:
    """Hook into `backward`, to detect a loop that trains without a torch optimizer."""

    @cache
    def detector() -> Any:
        from atoll.learner.unedited.no_optimizer import ManualUpdates

        return ManualUpdates()

    def backward(original: Callable[..., None], tensors: Any, *args: Any, **options: Any) -> None:
        # An optimizer of other tensors, such as fp32 copies of the weights, doesn't count.
        has_loop = _any_loop is not None and _any_loop.has_found_training
        if not (_has_trainer or has_loop or _has_learner()):
            detector().before_backward(tensors)
        original(tensors, *args, **options)

    wrap(autograd, "backward", backward)


def _watch_process_group(distributed: Any) -> None:
    """Leave the run before the script destroys its process group, as most scripts do at the end."""

    def destroy_process_group(original: Callable[[Any], None], group: Any = None) -> None:
        if _any_loop is not None and group in (None, distributed.group.WORLD):
            _any_loop.before_group_is_destroyed()
        original(group)

    wrap(distributed, "destroy_process_group", destroy_process_group)


def _forward_warnings() -> None:
    """Send each kind of warning to the supervisor once, so that `atoll up` can show it."""
    reported = set[str]()

    def forward(record: logging.LogRecord) -> bool:
        # Leave out a temporary problem, such as an outage. `up` would still show it days later.
        is_lasting = not hasattr(record, "is_passing")
        if record.levelno >= logging.WARNING and is_lasting and record.msg not in reported:
            reported.add(record.msg)
            site.tell_supervisor("warning", record.getMessage())
        return True  # never filter a record out

    # Use a filter: with a handler, Python and `join` would assume that logging is configured.
    for name in ("atoll.learner", "atoll.kernels"):
        logging.getLogger(name).addFilter(forward)


def watch_engines(module: ModuleType) -> None:
    """Detect a script's own loop with DeepSpeed. The optimizer hook can't, because ZeRO's optimizer
    steps flat copies instead of the model's parameters.
    """

    def before_forward(engine: Any) -> None:
        if not _has_trainer and engine.optimizer is not None:
            _get_any_loop().before_forward(engine)

    _call_before(module.DeepSpeedEngine, "forward", before_forward)


def patch_streams(module: ModuleType) -> None:
    """Let an unedited loop divide the streams of webdataset and of MosaicML's streaming."""
    from atoll.learner.dataloader import stream_libraries
    from atoll.learner.observing import Observing

    with Observing(module.__name__):  # if it has changed, the check of the sites' orders says so
        stream_libraries.PATCHES[module.__name__](module)


def _get_any_loop() -> Any:
    """Return the process's `AnyLoop`, and create it on first use. That exits if an earlier process
    of the same command has already trained to the run's end.
    """
    global _any_loop
    if _any_loop is None:
        from atoll.learner.unedited.any_loop import AnyLoop

        if not _has_learner():
            site.refuse_second_training()
        _any_loop = AnyLoop()
    return _any_loop


def separate_arguments(module: ModuleType) -> None:
    """Give each site's `Trainer` its own output folder."""
    _call_before(module.TrainingArguments, "__post_init__", own_files.separate_arguments)


def separate_pushes(module: ModuleType) -> None:
    """Let only one site push models and tokenizers to the Hugging Face Hub."""
    for owner in list(vars(module).values()):
        is_defined_here = isinstance(owner, type) and owner.__module__ == module.__name__
        if is_defined_here and "push_to_hub" in vars(owner):
            hub_pushes.disable_method(owner)


def watch_uploads(module: ModuleType) -> None:
    """Warn if a site pushes to the Hub in a way that `separate_pushes` doesn't cover."""
    _call_before(module.HfApi, "create_commit", lambda _: hub_pushes.warn_of_push())


def join_transformers(module: ModuleType) -> None:
    """Add `AtollCallback` to every Hugging Face `Trainer` when it starts to train."""

    def add_callback(trainer: Any) -> None:
        from atoll.integrations.transformers import AtollCallback, continue_curves

        own_files.separate_arguments(trainer.args)  # again, because SetFit sets the folder later
        continue_curves(trainer, os.environ[site.CURVE])
        own_files.remark_if_moved(str(trainer.args.output_dir))
        _note_trainer()
        if _needs_integration(AtollCallback, trainer.callback_handler.callbacks):
            trainer.add_callback(AtollCallback())

    _call_before(module.Trainer, "train", add_callback)
    hub_pushes.disable_method(module.Trainer)


def join_lightning(module: ModuleType) -> None:
    """Add `AtollCallback` to every Lightning `Trainer` when it starts to fit."""

    def add_callback(trainer: Any) -> None:
        from atoll.integrations.lightning import AtollCallback, continue_curves, move_checkpoints

        continue_curves(trainer, os.environ[site.CURVE])
        move_checkpoints(trainer)  # before it looks for one to resume from
        _note_trainer()
        if _needs_integration(AtollCallback, trainer.callbacks):
            trainer.callbacks.insert(0, AtollCallback())

    _call_before(module.Trainer, "fit", add_callback)


def join_torchtitan(module: ModuleType) -> None:
    """Make torchtitan's `Trainer` a learner. Versions before 0.4 count as unknown loops."""
    version = re.findall(r"\d+", getattr(sys.modules["torchtitan"], "__version__", ""))
    # A clone that isn't installed has no version, so also look for an attribute of version 0.4.
    is_old = [*map(int, version)] < [0, 4] and not hasattr(module.Trainer, "engine_cls")
    if is_old:
        return

    def prepare(_: Any) -> None:
        from atoll.integrations.torchtitan import continue_curve

        _note_trainer()  # it may step its optimizer to create the state for a checkpoint
        metrics = sys.modules[module.MetricsProcessor.__module__]
        continue_curve(metrics.TensorBoardLogger, os.environ[site.CURVE])

    def connect(trainer: Any) -> None:
        from atoll.integrations.torchtitan import TitanLearner

        _note_trainer()
        if not _has_learner():
            TitanLearner(trainer).connect()

    _call_before(module.Trainer, "__init__", prepare)
    _call_before(module.Trainer, "train", connect)


def _note_trainer() -> None:
    """Record that a known trainer is in use, which ends the watch for a script's own loop."""
    global _has_trainer
    _has_trainer = True


def _needs_integration(integration: type, callbacks: list[object]) -> bool:
    """False if the script has joined by itself, or already has `integration` as a callback."""
    return not _has_learner() and not any(
        isinstance(callback, integration) for callback in callbacks
    )


def _has_learner() -> bool:
    """Whether this process is in a run now, whoever has joined it."""
    from atoll.learner.learning_rate import current_learner

    learner = current_learner()
    return learner is not None and not learner.is_closed


def _call_before(owner: type, name: str, hook: Callable[[Any], None]) -> None:
    """Patch the method `name` of a class, so that each call first calls `hook(self)`."""

    def method(original: Callable[..., Any], self: object, /, *args: Any, **options: Any) -> Any:
        hook(self)
        return original(self, *args, **options)

    wrap(owner, name, method)
