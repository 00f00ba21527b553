"""An adapter for PyTorch-Ignite: with it installed, `atoll up` divides an unedited script's work.

Its limits:

* It knows one `run` of a `create_supervised_trainer`, on a `DataLoader` that has a length, and
  without `deterministic`, `scaler` or `interrupt`. Atoll treats other engines as any other loop.
* A scheduler follows the run if it is itself a handler, and not called by one. It never goes back.
* Other handlers, and the trainer's state in a checkpoint, count this site's iterations.
* Sites on one machine need `{site}` in the path of their checkpoints.
* `run` returns with the merged model, so load a best checkpoint after it, and not in a handler.
"""

# Ignite has no public way to replace an update or to list handlers.
# ruff: noqa: SLF001

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable
from typing import Any

import atoll

LIBRARY = atoll.Library("pytorch-ignite", last_tried="0.5.5")
TRAINER_NAMES = ("_process_function", "_event_handlers", "terminate_epoch")
STATE_NAMES = ("dataloader", "epoch", "epoch_length", "iteration", "max_epochs", "max_iters")


def install(module: Any) -> None:
    """Atoll calls this with `ignite.engine`."""
    sites: list[atoll.Site] = []

    def create(own: Callable[..., Any], *args: Any, **options: Any) -> Any:
        trainer = own(*args, **options)
        call = inspect.signature(own).bind(*args, **options)
        call.apply_defaults()
        trainer.atoll_recipe = own, call.arguments
        return trainer

    def run(own: Callable[..., Any], engine: Any, *args: Any, **options: Any) -> Any:
        if not hasattr(engine, "atoll_recipe"):  # an evaluator
            return paused(own, engine, *args, **options)
        from ignite.handlers import Checkpoint

        atoll.wrap(Checkpoint, "__call__", paused)
        site = atoll.Site(library=LIBRARY)
        sites.append(site)
        # By STARTED, Ignite has worked out the length, but has no iterator yet. As the last
        # handler, this also comes after any that loads a checkpoint.
        engine.add_event_handler(module.Events.STARTED, join, site, *engine.atoll_recipe)
        state = own(engine, *args, **options)
        site.close()
        return state

    def paused(own: Callable[..., Any], *args: Any, **options: Any) -> Any:
        for site in sites:
            site.pause()
        return own(*args, **options)

    LIBRARY.require(module, "create_supervised_trainer", "Engine.run", "Events.STARTED")
    atoll.wrap(module, "create_supervised_trainer", create)
    atoll.wrap(module.Engine, "run", run)


def join(trainer: Any, site: atoll.Site, create: Callable[..., Any], asked: dict[str, Any]) -> None:
    """State the job, join the run, and give the trainer an update that reports to it."""
    LIBRARY.require(trainer, *TRAINER_NAMES)
    LIBRARY.require(state := trainer.state, *STATE_NAMES)
    if asked["deterministic"] or asked["scaler"] or not state.epoch_length:
        raise atoll.JoinError("atoll-ignite needs a sized loader, and no deterministic or scaler")
    whole = asked["gradient_accumulation_steps"]
    data = dataclasses.replace(atoll.data_of(state.dataloader), num_batches=state.epoch_length)
    steps = (state.max_iters or 0) // whole
    job = atoll.Job(data, accumulation=whole, epochs=state.max_epochs or 0, steps=steps)
    accumulation = site.assign(job).accumulation
    site.join(asked["model"], asked["optimizer"], steps_done=state.iteration // whole)
    site.share(state.dataloader)
    advance_schedules = take_schedules(trainer)
    last_iteration = state.max_iters or state.max_epochs * state.epoch_length
    state.max_iters, state.max_epochs = None, state.max_epochs or state.epoch + 1
    losses = []

    def keep_loss(x: Any, y: Any, y_pred: Any, loss: Any) -> Any:
        losses.append(loss.detach())  # the script's own transform may leave it out
        return asked["output_transform"](x, y, y_pred, loss)

    # The accumulation is closed into Ignite's update, so have Ignite make another update.
    changes = {"gradient_accumulation_steps": accumulation, "output_transform": keep_loss}
    own_update = create(**asked | changes)._process_function

    def update(engine: Any, batch: Any) -> Any:
        site.begin_batch(batch)
        # To the last batch of the config's step, where one machine would apply the learning rate.
        step = int(site.learner.progress * job.total_steps) + 1
        advance_schedules(min(step * whole, last_iteration))
        output = own_update(engine, batch)
        state.max_epochs = max(state.max_epochs, state.epoch + 1)  # only the run ends the loop
        if state.iteration % accumulation == 0:
            if not site.step(loss=sum(losses) / len(losses)):
                # `terminate` would skip EPOCH_COMPLETED, where most scripts evaluate and save.
                state.max_epochs = state.epoch
                engine.terminate_epoch()
            losses.clear()
        if site.is_last_batch:
            engine.terminate_epoch()
        return output

    trainer._process_function = update


def take_schedules(trainer: Any) -> Callable[[int], None]:
    """Detach the schedulers, and return a function that plays them up to one machine's iteration.

    `atoll.lr_by_progress` doesn't fit: Ignite's `LRScheduler` never steps the torch scheduler, and
    only its event says whether it counts batches, steps or epochs.
    """
    from ignite.engine import Engine, Events
    from ignite.handlers import ParamGroupScheduler, ParamScheduler, ReduceLROnPlateauScheduler

    clock, state = Engine(lambda engine, batch: None), trainer.state
    begins = Events.EPOCH_STARTED, Events.ITERATION_STARTED
    ends = Events.ITERATION_COMPLETED, Events.EPOCH_COMPLETED
    for event in begins + ends:
        for entry in list(trainer._event_handlers[event]):
            handler = inspect.unwrap(entry[0])  # a filter such as `every=2` wraps it
            counts = not isinstance(handler, ReduceLROnPlateauScheduler)
            if counts and isinstance(handler, ParamScheduler | ParamGroupScheduler):
                trainer._event_handlers[event].remove(entry)
                clock._event_handlers[event].append(entry)
    first = played = state.iteration

    def advance(iteration: int) -> None:
        nonlocal played
        real = state.iteration, state.epoch  # filters read these, so they are borrowed
        while played < iteration:
            is_new_epoch = played % state.epoch_length == 0
            state.iteration, state.epoch = played, (played - 1) // state.epoch_length + 1
            if played > first:
                clock.fire_event(Events.ITERATION_COMPLETED)
                if is_new_epoch:
                    clock.fire_event(Events.EPOCH_COMPLETED)
            if is_new_epoch:
                state.epoch += 1
                clock.fire_event(Events.EPOCH_STARTED)
            state.iteration = played = played + 1
            clock.fire_event(Events.ITERATION_STARTED)
        state.iteration, state.epoch = real

    return advance
