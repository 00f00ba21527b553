"""`Site`: the class that an adapter for a trainer is built on. docs/guides/adapters.md is the
guide.

The adapter calls `assign` and `join` before the loop, `begin_batch` and `step` inside it, and
`close` after it. `assign` and `join` are separate because the batch has to be divided before the
trainer builds its loop, while the model may only exist later.

`Site` mostly passes these calls on to helpers, which `join` creates:

    `Dealer`          chooses this site's batches from a map-style dataset
    `SiteStreams`     chooses its samples from an `IterableDataset`
    `Forwards`        counts tokens and picks up the loss, with a hook on the model
    `Inputs`          takes checksums of batches, to detect sites that train on the same data
    `DivisionCheck`   warns if a batch that should be divided isn't

Calling `assign` is optional. Without it, the site has no *plan* (a job with its assignment), and
keeps its own batch. The *supervisor* is `atoll run`, which restarts a crashed site. An *unedited
loop* is a script without any call to Atoll, for which `unedited/any_loop.py` subclasses `Site`.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from atoll.common.protocol import site as supervisor
from atoll.common.protocol.invite import Invite, read_invite
from atoll.common.protocol.limits import LONGEST_REMARK
from atoll.core.batch_slices import WHOLE
from atoll.core.job import Assignment, Job, assign
from atoll.core.outcomes import Refused
from atoll.core.placeholders import NO_PLACEHOLDERS, Placeholders
from atoll.core.plans import Plan, Remarks
from atoll.learner.adapter import output_remarks
from atoll.learner.adapter.command_advice import advice_for
from atoll.learner.adapter.division_check import DivisionCheck
from atoll.learner.adapter.final_model import install_final_model, tell_loop_has_ended
from atoll.learner.adapter.forwards import Forwards, num_tokens
from atoll.learner.adapter.inputs import Inputs
from atoll.learner.adapter.job_defaults import check_job, completed_job
from atoll.learner.dataloader.dealing import Dealer
from atoll.learner.dataloader.loaders import inner_loader
from atoll.learner.dataloader.site_streams import SiteStreams
from atoll.learner.dataloader.sources import is_stream
from atoll.learner.device_scalars import Scalar
from atoll.learner.distributed.split_model import SplitModel
from atoll.learner.errors import JoinError, short_traceback
from atoll.learner.join import count_processes, join_with, terms_of
from atoll.learner.learner import Learner
from atoll.learner.library import Library
from atoll.learner.local_model import LocalModel, unwrapped
from atoll.learner.run_terms import RunTerms
from atoll.learner.site_options import SiteOptions

MAX_OVERSIZED_STEPS = 3
"""Raise after this many steps in a row with too many batches. A single one is normal after a step
that a GradScaler has skipped.
"""
NOT_READ = "the loop doesn't read the loader that Atoll was given, or had already begun to read it"
LENGTH_TWICE = (
    "Atoll divides this trainer's length by itself, so {length:N} would make the run too short. "
    "Write the number without a placeholder"
)


class Site:
    """Connects a trainer to a run, as one of its sites.

    `invite`, `name` and `options` are the same as for `atoll.join`. Under `atoll up` and
    `atoll run`, you need none of them. If you pass a `library`, errors about unexpected behaviour
    of the trainer name it and its version.

    If the site has several processes, all of them make the same calls.
    """

    job: Job
    """The job, with Atoll's defaults and the user's corrections applied. Set by `assign`."""
    assignment: Assignment
    """This site's part of the job. Set by `assign`."""
    learner: Learner
    """The site's learner. Set by `join`."""

    def __init__(
        self,
        invite: str | Path | Invite = "",
        name: str = "",
        options: SiteOptions | None = None,
        library: Library | None = None,
    ) -> None:
        # A trainer only joins after loading its model and its data, so check the invite now. A
        # missing file isn't an error yet: with several processes, only the first one needs it.
        if invite and not isinstance(invite, Invite) and Path(invite).exists():
            read_invite(Path(invite))
        self._invite, self._name, self._options = invite, name, options or SiteOptions()
        self._library = library
        self._terms: RunTerms | None = None
        """The run's settings; None until `assign` is called."""
        self._guesses = ""
        """For an unedited loop: what Atoll has guessed about the job, for display."""
        self._share_advice = ""
        """For an unedited loop: where its script could call `atoll.share`."""
        self._placeholders = NO_PLACEHOLDERS
        """What the launcher has put in for placeholders in the command, such as `{batch:8}`."""
        self._is_unedited_loop = False
        """An unedited loop sets this. It never calls `share`: the dealer finds its loader."""
        self._best_path = ""
        """The path that was last passed to `note_best`."""
        self._reset_loop_state()

    def _reset_loop_state(self) -> None:
        """Start counting anew. A trainer that trains twice joins twice."""
        self._pause: ExitStack | None = None
        """During a `pause`: the open `learner.merged()` block."""
        self._must_stop = False
        """Whether `step` has returned False."""
        self._num_steps = 0
        """How often `step` was called since `join`."""
        self._num_step_batches = 0
        """How often `begin_batch` was called in the current step."""
        self._step_tokens = 0
        """The tokens that `begin_batch` has counted in the current step."""
        self._num_oversized_steps = 0
        """How many steps in a row had more batches than the assigned accumulation."""

    @property
    def has_joined(self) -> bool:
        """Whether `join` has succeeded. A trainer may evaluate or log before that."""
        return hasattr(self, "learner")

    @property
    def _is_first_replica(self) -> bool:
        """Whether this process belongs to the first of the site's data-parallel replicas."""
        return self._runtime.data_group.group == 0

    # ------------------------------------------------------------ before the loop

    @short_traceback
    def assign(self, job: Job) -> Assignment:
        """Describe the training, and get this site's part of it. Call this before the trainer
        computes anything from its gradient accumulation. It waits for the syncer, and may raise
        `JoinError`.
        """
        supervisor.refuse_second_training()
        check_job(job)
        self._terms = terms = terms_of(self._invite, self._name, self._options)
        self.job = completed_job(job, terms, self._options)
        placeholders_text = os.environ.get(supervisor.MARKS, "")  # set by `atoll up` or `atoll run`
        self._placeholders = Placeholders.from_text(placeholders_text)
        # `{length:N}` is only for a plain loop, whose length Atoll can't change by itself.
        if self._placeholders.is_shortened and not job.ends_itself:
            supervisor.refuse(LENGTH_TWICE)
        self.assignment = assign(self.job, replace(terms.rules, placeholders=self._placeholders))
        return self.assignment

    @short_traceback
    def join(
        self,
        model: nn.Module | SplitModel | None,
        optimizer: Optimizer | Sequence[Optimizer] | None = None,
        *,
        steps_done: int = 0,
        folder: str | Path = "",
        tokenizer: Any = None,
        params: Mapping[str, Tensor] | None = None,
    ) -> Learner:
        """Join the run, like `atoll.join`. Call this after the trainer has loaded any checkpoint.

        `steps_done` is the number of optimizer steps in that checkpoint. If this is the run's first
        site, the run only trains the remaining steps. `folder` is the trainer's output folder. The
        site keeps its copy of the run's model there, unless another place is configured.
        """
        plan = self._make_plan(steps_done)
        self._local = LocalModel(model, unwrapped(optimizer), params, tokenizer)
        options = _with_checkpoint_in(str(folder), self._options)
        self._runtime = join_with(plan, self._local, self._invite, self._name, options)
        """The internals of `learner`, which is only their public interface."""
        self.learner = Learner(self._runtime)
        self._plan = plan or Plan()
        self._reset_loop_state()

        # Observe what the model receives. Only the first data-parallel process computes checksums.
        checksum_key = self._runtime.terms.checksum_key if self._is_first_replica else ""
        num_replicas = self.job.replicas if plan else self._runtime.data_group.num_groups
        self._inputs = Inputs(checksum_key, num_replicas)
        self._forwards = Forwards(self._runtime, self._inputs)
        self._division_check = DivisionCheck(self._plan.job, self._placeholders)

        # Choose this site's samples.
        self._dealer = Dealer(self._runtime, self._plan.job, self._plan.assignment)
        self.learner.hooks.append(self._dealer)  # so that closing the learner removes it
        # Skipping the batches of a stream may take long, and mustn't look like a hang.
        self._runtime.keep_alive_by(lambda: self._dealer.slicer.num_skipped)
        self._streams = SiteStreams(self._runtime, self._plan.job, self._plan.assignment)
        return self.learner

    def _make_plan(self, steps_done: int) -> Plan | None:
        """The plan to send to the syncer; None without `assign`. Records `steps_done` in `job`."""
        if self._terms is None:
            return None
        self.job = replace(self.job, steps_done=steps_done or self.job.steps_done)
        num_sites = self._terms.protocol.M
        advice = advice_for(self.job, self.assignment, num_sites, self._share_advice)
        # Texts for the user: Atoll's guesses, notes on the site's output files, and that advice.
        remarks = Remarks(self._guesses, output_remarks.as_text(), advice[:LONGEST_REMARK])
        return Plan(self.job, self.assignment, remarks)

    def share(self, loader: DataLoader[Any]) -> None:
        """Make the training loader yield only this site's samples, as `assignment.reading` says.

        Call this after `join`, and before the loop creates the loader's iterator. If the trainer
        creates a new loader for an epoch, call it again. The loader keeps its length, but stops
        early when the run's `epoch` is over.
        """
        if not isinstance(loader, DataLoader):  # such as a list of batches, which `data_of` takes
            return  # type: ignore[unreachable]
        inner_loader(loader)._iterator = None  # noqa: SLF001  # restart persistent workers
        if is_stream(loader):
            self._streams.share(loader, is_later_epoch=self._num_steps > 0)
        else:
            self._dealer.set_main_loader(loader)

    def share_batches(self, batches: Iterable[Any], items_per_batch: int = 1) -> Iterator[Any]:
        """Return this site's part of a stream of batches. Use this instead of `share` if the stream
        isn't a `DataLoader`. If the trainer has loaded a checkpoint, it has to restore the stream's
        position itself. In a pipeline, one batch of the job may be `items_per_batch` micro-batches.
        """
        return self._streams.share_batches(
            batches, items_per_batch, is_later_epoch=self._num_steps > 0
        )

    def watch(self, model: nn.Module) -> None:
        """Count the tokens that go into this module, and take the loss from its output if it has
        one. Otherwise pass each batch to `begin_batch`, or the tokens to `step`.
        """
        self._forwards.watch(model)

    # ------------------------------------------------------------ in the loop

    def begin_batch(self, batch: object = None) -> None:
        """Call this before training on each batch. It ends a `pause`, counts the tokens in `batch`,
        and lets Atoll check that the trainer uses the assigned accumulation.
        """
        self.resume()
        self._num_step_batches += 1
        self._step_tokens += num_tokens(batch)
        self._inputs.see(batch)
        self._dealer.epochs.begin_batch()

    def step(self, *, loss: Scalar | None = None, tokens: int = 0, applied: bool = True) -> bool:
        """Call this after each optimizer step, when no backward pass is pending. It may change the
        model's weights. The trainer has to stop if this returns False, and not before.

        `loss` is the step's mean loss. `tokens` overrides the count from `watch` or `begin_batch`.
        Pass `applied=False` if a GradScaler has skipped the step. If `atoll up` or `atoll run` has
        told the site to stop, this ends the process.
        """
        self._num_steps += 1
        self._check_step()
        self._dealer.count_batches()
        self._record_inputs()
        counted_tokens = self._take_token_count()
        loss = self._forwards.loss if loss is None else loss
        self._must_stop = not self.learner.step(
            tokens=tokens or counted_tokens, loss=loss, applied=applied
        )
        if self._must_stop:
            self._exit_if_stopped_early()
        self._dealer.stepped()
        self._streams.stepped()
        return not self._must_stop

    def _record_inputs(self) -> None:
        """Record what the model received in this step, for the next report to the syncer."""
        stream = self._streams.current_seat  # this site's reader of a stream; None without one
        # Sites may well have the same batches in different epochs, or if they have started at
        # different positions of a stream. The salt makes those checksums differ.
        salt = str(stream.start if stream else self._dealer.epoch)
        input_shapes = self._inputs.end_step(salt)
        # Check that the inputs shrink when the site trains on a slice of each batch. That needs a
        # first step with whole batches to compare with, which only an unedited loop has.
        batch_slice = self._runtime.run_progress.part
        is_sliced = self._is_unedited_loop and batch_slice != WHOLE
        self._division_check.stepped(
            input_shapes, is_sliced, num_prefetched=self._dealer.num_drawn_early
        )
        progress = self._dealer.slicer.progress
        if stream:
            progress = stream.progress(self._runtime.run_progress, self._num_steps)
        received = self._inputs.received._replace(
            stream_windows=self._dealer.stream_windows,
            progress=progress,
        )
        self._runtime.note_inputs(received)

    def _take_token_count(self) -> int:
        """Return the tokens counted since the last step, and reset the count.

        If a watched model has shown no input, the step counts as one token, so that all such steps
        count equally. That won't do for a run whose length is in tokens: `Learner.step` raises.
        """
        was_watched = not self._is_unedited_loop or self._num_steps > 1  # it joins in its first
        tokens, self._step_tokens = self._step_tokens + self._forwards.end_step(was_watched), 0
        may_guess = self._is_unedited_loop or self._runtime.run_progress.in_steps
        return tokens or int(may_guess and self._forwards.is_watching)

    def _check_step(self) -> None:
        """Raise if the trainer doesn't do what it was assigned."""
        num_batches, self._num_step_batches = self._num_step_batches, 0
        if self._terms is None:  # nothing was assigned
            return
        if self._must_stop:
            raise self._adapter_error("the trainer went on after `step` had returned False")
        if self._pause is not None:
            raise self._adapter_error("the trainer took a step during a `pause`")
        if self._num_steps == 1:
            self._check_loader_was_read()
        self._check_accumulation(num_batches)

    def _check_loader_was_read(self) -> None:
        """Raise if the first step hasn't drawn its samples from the loader given to `share`."""
        if self._is_unedited_loop or self.learner.why_over:  # no `share`, or the training is over
            return
        if self._runtime.ignores_leases:  # the run has assigned samples, but none were drawn
            raise self._adapter_error(NOT_READ)

    def _check_accumulation(self, num_batches: int) -> None:
        """Raise if the steps keep having more batches than assigned. This one had `num_batches`."""
        assigned = self.assignment.accumulation
        # Only check a trainer whose accumulation was lowered, since it may have ignored that.
        is_oversized = num_batches > assigned and assigned < self.job.accumulation
        self._num_oversized_steps = self._num_oversized_steps + 1 if is_oversized else 0
        if self._num_oversized_steps == MAX_OVERSIZED_STEPS:
            raise self._adapter_error(f"its steps have {num_batches} batches, and not {assigned}")

    def _adapter_error(self, how: str) -> JoinError:
        """Return the error for a trainer that doesn't behave as its adapter expects. A restart
        wouldn't help, so this also tells the supervisor.
        """
        if self._library is not None:
            return self._library.changed(how)  # names its version, and tells the supervisor
        supervisor.report(Refused(how))
        return JoinError(how)

    def _exit_if_stopped_early(self) -> None:
        """Exit the process if it is supervised, and its loop stops before the run has ended.
        Otherwise the script would go on to save or publish an unfinished model.
        """
        if supervisor.is_supervised() and not self.learner.has_ended:
            self.learner.close(is_done=False)
            raise SystemExit(supervisor.TOLD_TO_STOP)

    def pause(self, what: str = "evaluation") -> None:
        """Call this before the trainer evaluates or saves. The model then has the merged weights
        without this site's latest work, and the run doesn't wait for this site.

        It does nothing before `join`, after `close`, or during another pause.
        """
        if self._pause is None and self.has_joined and not self.learner.is_closed:
            self._pause = ExitStack()
            self._pause.enter_context(self.learner.merged(what))

    def resume(self) -> None:
        """End a `pause`, if there is one."""
        pause, self._pause = self._pause, None
        if pause is not None:
            pause.close()

    def keep_alive(self) -> None:
        """Call this after each batch of an evaluation, so that a long one isn't taken for a hang.
        With `watch`, each forward pass does that.
        """
        if self.has_joined:
            self.learner.keep_alive()

    def note_best(self, path: str, loss: Scalar) -> None:
        """Report the path of the trainer's best checkpoint so far, for the run's summary. The
        sites' checkpoints are compared by `loss`, so negate a score for which higher is better.
        """
        if path != self._best_path and math.isfinite(float(loss)):
            relative = os.path.relpath(path)
            reported = path if relative.startswith("..") else relative
            supervisor.tell_supervisor("best", f"{float(loss)} {reported}")
        self._best_path = path

    @property
    def epoch(self) -> float | None:
        """How many epochs the run has trained, such as 1.5. A restarted trainer should continue
        from there. None if this site counts its own epochs, as when it has its own dataset.
        """
        return self._dealer.epochs.now

    @property
    def is_last_batch(self) -> bool:
        """Whether the loader stops early after the current batch, because the run's `epoch` is
        over. Read this after `begin_batch`. A trainer that relies on the loader's length has to end
        its epoch then.
        """
        return self._dealer.epochs.is_last_batch

    @property
    def run_step(self) -> tuple[int, int]:
        """The run's current step and total steps, for logs and progress bars. They count the work
        of all sites. If the run's budget is in tokens, the total is the job's length in steps.
        """
        length = self.learner.run_steps or self.job.total_steps
        return int(self.learner.progress * length), length

    @property
    def figures(self) -> dict[str, float]:
        """Atoll's own metrics, for the trainer's logs."""
        return {
            "run_progress": round(self.learner.progress, 4),
            "run_merges": self.learner.version,
            "run_unmerged": round(self._runtime.unmerged_share, 4),
        }

    # ------------------------------------------------------------ after the loop

    def close(self, *, keep_weights: bool = False) -> None:
        """Send the remaining work and leave the run. Call this when the loop ends, even if it ends
        early.

        The model then has the merged weights, so that the script can save them. Pass
        `keep_weights=True` to leave the model as it is, such as when the trainer has just loaded
        its best checkpoint during a `pause`.
        """
        runtime = self._runtime
        if runtime.is_closed:
            return
        was_told_to_stop = self._must_stop or runtime.notice.is_given  # by `step`, or by a signal
        if not keep_weights:
            self.resume()
            if runtime.has_ended:  # the whole run is over
                runtime.close()
                return
            self.pause("saving")  # loads the merged weights
        self._close_and_restore_weights()
        if not was_told_to_stop:
            self._after_early_end(keep_weights)

    def _close_and_restore_weights(self) -> None:
        """Close the learner, and leave the model with the weights that it has during the `pause`.

        Closing sends this site's last work, so it needs the site's own weights in between.
        """
        with self._runtime.merged("saving"):  # saves the paused model, and restores it at the end
            self.resume()  # brings back the site's own weights
            self._runtime.close()

    def _after_early_end(self, keep_weights: bool) -> None:
        """The loop has ended before the run. If the sites' loops decide when the run ends, wait for
        the final model, or at least tell the syncer.
        """
        terms, runtime = self._terms, self._runtime
        # A run with its own length goes on without this site. An untrusted site (a guest) has no
        # say in the end.
        if terms is None or terms.has_length or terms.is_guest:
            return
        if self.assignment.ends_itself and not keep_weights and count_processes() == 1:
            install_final_model(runtime, self._local, self._invite, self._options)
        elif not supervisor.is_supervised() and self._is_first_replica:
            # A supervisor would do this when the command exits.
            tell_loop_has_ended(runtime, self._invite)


def _with_checkpoint_in(folder: str, options: SiteOptions) -> SiteOptions:
    """Keep the site's copy of the model inside the trainer's output `folder`, unless another place
    is configured. Hugging Face's Trainer doesn't push subfolders whose names start with _.
    """
    has_place = options.checkpoint or os.environ.get(supervisor.CHECKPOINT)
    if has_place or not folder or "://" in folder:  # not a local disk
        return options
    return replace(options, checkpoint=Path(folder, "_atoll"))
