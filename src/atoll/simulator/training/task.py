"""What is trained, and how it trains on one machine. Nothing here knows about a run."""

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
    """The rows that had been trained, in steps of one machine."""
    seconds: list[float] = field(default_factory=list)
    """The simulated time."""
    scores: list[float] = field(default_factory=list)

    @property
    def score(self) -> float:
        """That of the final model."""
        return self.scores[-1]

    def add(self, steps: float, seconds: float, score: float) -> None:
        self.steps.append(steps)
        self.seconds.append(seconds)
        self.scores.append(score)


@dataclass(frozen=True)
class Task:
    """A training as it would run on one machine."""

    model: nn.Module | Callable[[], nn.Module]
    """On any device. It is copied, and never changed. A function is called after the seed is set,
    so that each seed begins with other weights."""
    optimizer: Callable[[Any], Optimizer | Sequence[Optimizer]]
    """Makes the optimizers for a copy of the model."""
    data: Any
    """A tensor of rows, or a data set that has a length and can be indexed."""
    loss: Callable[[Any, Any], Tensor]
    """Gets a model and a batch, as a `DataLoader` would make it. Move that to the device here."""
    score: Callable[[Any], float | Tensor]
    """Gets a model in evaluation mode, and scores it on held-out data."""
    steps: int
    batch_size: int
    """The rows in a step. A trainer's sites divide them, as far as `accumulation` allows."""
    accumulation: int | None = None
    """The config's gradient accumulation; by default, one for each row. With 1, every site takes
    whole batches. No gradients are really accumulated, because that changes nothing."""
    schedule: Callable[[float], float] | None = None
    """The factor for the learning rate, by the progress from 0 to 1."""
    clipping: float = 0.0
    """The limit on the norm of the gradients; 0 if there is none."""
    loop: LoopKind = "trainer"
    """How the script would join a real run. The run ends a `trainer`, and an `endless` loop that
    has `--steps`. The others are plain loops that run to their own end, on a slice of each batch or
    with a mark."""
    update: Callable[[Any, Sequence[Optimizer], Any], None] | None = None
    """For a step that isn't one backward pass, as in a GAN. It gets the model, the optimizers and a
    batch, and replaces `loss` and `clipping`."""

    def __post_init__(self) -> None:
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
        """Train on one machine, which computes the same as data-parallel training. A step counts
        as a second.
        """
        loop = Loop(self, copy_of(self.first_model(seed)), torch.arange(len(self.data)))
        curve = Curve([0], [0.0], [self.score_of(loop.model)])
        with progress_bar("one machine") as show:
            for step in range(1, self.steps + 1):
                loop.step(loop.next_samples(self.batch_size), (step - 0.5) / self.steps)
                if step * num_scores >= len(curve.steps) * self.steps or step == self.steps:
                    curve.add(step, step, self.score_of(loop.model))
                show(step / self.steps)
        return curve

    def first_model(self, seed: int) -> nn.Module:
        """Set torch's seed, and get the model with which a training begins. Train a copy of it."""
        torch.manual_seed(seed)
        return self.model if isinstance(self.model, nn.Module) else self.model()

    def optimizers_of(self, model: nn.Module) -> list[Optimizer]:
        made = self.optimizer(model)
        return [made] if isinstance(made, Optimizer) else list(made)

    def score_of(self, model: nn.Module) -> float:
        """Scoring changes neither the model nor the random numbers that its training gets."""
        with torch.no_grad(), torch.random.fork_rng(devices=[]):
            return float(self.score(copy_of(model).eval()))

    def batch_of(self, samples: Tensor) -> Any:
        if isinstance(self.data, Tensor | TensorDataset):
            return self.data[samples]
        return default_collate([self.data[index] for index in samples.tolist()])


def copy_of(model: nn.Module) -> nn.Module:
    """A copy that shares the frozen parameters."""
    frozen = {id(tensor): tensor for tensor in model.parameters() if not tensor.requires_grad}
    return copy.deepcopy(model, frozen)


class Loop:
    """A training loop. It reads its samples in random order, epoch after epoch."""

    def __init__(self, task: Task, model: nn.Module, samples: Tensor) -> None:
        self._task, self._samples, self._unread = task, samples, samples[:0]
        self.model, self.optimizers = model, task.optimizers_of(model)
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        self._peaks = [(group, group["lr"]) for group in groups]

    def next_samples(self, num_samples: int) -> Tensor:
        if len(self._unread) < num_samples:
            self._unread = self._samples[torch.randperm(len(self._samples))]
        samples, self._unread = self._unread[:num_samples], self._unread[num_samples:]
        return samples

    def step(self, samples: Tensor, progress: float) -> dict[str, float]:
        """Train on these samples, at this point of the schedule. Returns the step's metrics."""
        task, batch = self._task, self._task.batch_of(samples)
        if task.schedule is not None:
            for group, peak in self._peaks:
                group["lr"] = peak * task.schedule(progress)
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
    """Yields a function that shows a share from 0 to 1, if there is a terminal."""
    console = Console(stderr=True)
    with Progress(console=console, transient=True, disable=not console.is_interactive) as bar:
        line = bar.add_task(label, total=1.0)
        yield lambda share: bar.update(line, completed=share)
