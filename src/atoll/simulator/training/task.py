"""`Task` describes what `atoll.simulate` trains: a model, its optimizer, its data and its loss.

`Loop` is an ordinary PyTorch training loop for a task. Each simulated site runs one, and so does
`Task.alone`, the baseline on one machine. Only `Task.loop` and `Task.accumulation` concern sites:
`loops.py` reads them to divide the work.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

import torch
from rich.console import Console
from rich.progress import Progress
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import TensorDataset, default_collate

from atoll.core.settings import SettingsError

LoopKind = Literal["trainer", "endless", "sliced", "marked batch", "marked length"]


@dataclass(slots=True)
class Curve:
    """A model's held-out scores, from before its training to its end."""

    steps: list[float] = field(default_factory=list)
    """At each score: the samples trained on so far, divided by the task's batch size."""
    seconds: list[float] = field(default_factory=list)
    """At each score: the simulated time."""
    scores: list[float] = field(default_factory=list)

    @property
    def score(self) -> float:
        """The final model's score."""
        return self.scores[-1]

    def add(self, steps: float, seconds: float, score: float) -> None:
        """Append a point to the curve."""
        self.steps.append(steps)
        self.seconds.append(seconds)
        self.scores.append(score)


@dataclass(frozen=True)
class Task:
    """A training job, as it would run on one machine."""

    model: nn.Module | Callable[[], nn.Module]
    """The model, on any device, or a function that creates it. Only copies are trained. A function
    is called after the seed is set, so that each seed begins with different weights."""
    optimizer: Callable[[Any], Optimizer | Sequence[Optimizer]]
    """Creates the optimizer, or several, for a copy of the model."""
    data: Any
    """A tensor with one sample per row, or a dataset that has a length and can be indexed."""
    loss: Callable[[Any, Any], Tensor]
    """Takes a model and a batch, collated as by a `DataLoader`. Move the batch to the device here.
    """
    score: Callable[[Any], float | Tensor]
    """Takes a model in evaluation mode, and scores it on held-out data."""
    steps: int
    """The number of optimizer steps on one machine."""
    batch_size: int
    """The samples in one optimizer step, including gradient accumulation."""
    accumulation: int | None = None
    """The gradient accumulation steps, which limit how finely the sites of a `trainer` loop can
    divide the batch. With 1, every site takes whole batches. The default is `batch_size`. Gradients
    aren't really accumulated, because the result would be the same."""
    schedule: Callable[[float], float] | None = None
    """Maps the progress, from 0 to 1, to a factor for the learning rate."""
    clipping: float = 0.0
    """The limit on the norm of the gradients; 0 if there is none."""
    loop: LoopKind = "trainer"
    """The kind of training script to simulate, which determines how the sites divide the work:

    - `trainer`: a supported trainer. The sites divide its gradient accumulation.
    - `endless`: a loop that trains on whole batches until the run ends it, as with `--steps`.
    - `sliced`: a plain loop that runs to its own end. Each site trains on a slice of every batch.
    - `marked batch`, `marked length`: a plain loop whose command has the placeholder `{batch:N}`
      or `{length:N}`, so that the sites divide its batch size or its number of steps.
    """
    update: Callable[[Any, Sequence[Optimizer], Any], None] | None = None
    """For a step that isn't one backward pass, as in a GAN. It takes the model, the optimizers and
    a batch, and replaces `loss` and `clipping`."""

    def __post_init__(self) -> None:
        # A dict or tuple can be indexed, but usually by column, as in (inputs, targets).
        if isinstance(self.data, Mapping | tuple) or not hasattr(self.data, "__getitem__"):
            raise SettingsError(
                f"a task's data is a {type(self.data).__name__}: pass a tensor, a list of samples "
                "or a dataset, such as TensorDataset(inputs, targets)"
            )
        if self.steps < 0 or not 0 < self.batch_size <= len(self.data):
            raise SettingsError(
                f"a task can't take {self.steps} steps of {self.batch_size} samples from "
                f"{len(self.data)} samples: correct steps, batch_size or data"
            )
        if self.loop not in get_args(LoopKind):
            kinds = ", ".join(map(repr, get_args(LoopKind)))
            raise SettingsError(f"there is no loop {self.loop!r}: use one of {kinds}")
        if self.accumulation is not None and self.batch_size % max(1, self.accumulation):
            raise SettingsError(
                f"accumulation = {self.accumulation} doesn't divide batch_size = "
                f"{self.batch_size}, which counts all samples of a step: correct one of them"
            )

    def alone(self, seed: int = 0, num_scores: int = 20) -> Curve:
        """Train on one machine, and score the model at the start and `num_scores` more times.

        The result is the same as with data-parallel training. Each step counts as one second.
        """
        loop = Loop(self, copy_of(self.first_model(seed)), torch.arange(len(self.data)))
        curve = Curve(steps=[0], seconds=[0.0], scores=[self.score_of(loop.model)])
        with progress_bar("one machine") as show:
            for step in range(1, self.steps + 1):
                progress = (step - 0.5) / self.steps  # at the middle of the step
                loop.step(loop.next_samples(self.batch_size), progress)
                # With 20 scores, score k is due after k / 20 of the steps.
                next_score = len(curve.steps)
                is_score_due = step * num_scores >= next_score * self.steps
                if is_score_due or step == self.steps:
                    curve.add(steps=step, seconds=step, score=self.score_of(loop.model))
                show(step / self.steps)
        return curve

    def first_model(self, seed: int) -> nn.Module:
        """Set torch's seed, and return the initial model. It may be the caller's: train a copy."""
        torch.manual_seed(seed)
        return self.model if isinstance(self.model, nn.Module) else self.model()

    def optimizers_of(self, model: nn.Module) -> list[Optimizer]:
        """Create the optimizers for this model."""
        made = self.optimizer(model)
        return [made] if isinstance(made, Optimizer) else list(made)

    def score_of(self, model: nn.Module) -> float:
        """Score a copy of the model, without changing torch's random state on the CPU."""
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            return float(self.score(copy_of(model).eval()))

    def batch_of(self, samples: Tensor) -> Any:
        """Collate the samples with these indices into a batch."""
        if isinstance(self.data, Tensor | TensorDataset):
            return self.data[samples]
        return default_collate([self.data[index] for index in samples.tolist()])


def copy_of(model: nn.Module) -> nn.Module:
    """Copy a model. To save memory, the copy shares the frozen parameters with the original."""
    frozen = {id(tensor): tensor for tensor in model.parameters() if not tensor.requires_grad}
    # `deepcopy` takes the objects in `memo` for copies that it has already made.
    return copy.deepcopy(model, memo=frozen)


class Loop:
    """A training loop over the dataset indices in `samples`, shuffled anew for each epoch."""

    def __init__(self, task: Task, model: nn.Module, samples: Tensor) -> None:
        self._task = task
        self._samples = samples
        self._unread = samples[:0]
        """The rest of the current epoch."""
        self.model = model
        self.optimizers = task.optimizers_of(model)
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        self._base_learning_rates = [(group, group["lr"]) for group in groups]
        """Each parameter group with its learning rate, before the schedule's factor."""

    def next_samples(self, num_samples: int) -> Tensor:
        """The indices for the next batch. An epoch's last incomplete batch is dropped."""
        if len(self._unread) < num_samples:
            self._unread = self._samples[torch.randperm(len(self._samples))]
        samples, self._unread = self._unread[:num_samples], self._unread[num_samples:]
        return samples

    def step(self, samples: Tensor, progress: float) -> dict[str, float]:
        """Train on these samples, at this point of the schedule. Returns the step's metrics."""
        task = self._task
        batch = task.batch_of(samples)
        if task.schedule is not None:
            for group, base in self._base_learning_rates:
                group["lr"] = base * task.schedule(progress)
        if task.update is not None:
            task.update(self.model, self.optimizers, batch)
            return {}
        self.model.zero_grad()
        loss = task.loss(self.model, batch)
        torch.autograd.backward(loss)
        if task.clipping:
            nn.utils.clip_grad_norm_(self.model.parameters(), task.clipping)
        for optimizer in self.optimizers:
            optimizer.step()
        return {"loss": loss.item()}


@contextmanager
def progress_bar(label: str) -> Iterator[Callable[[float], None]]:
    """Show a progress bar in a terminal. Yields a function that sets the progress, from 0 to 1."""
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_interactive) as bar:
        line = bar.add_task(label, total=1.0)
        yield lambda share: bar.update(line, completed=share)
