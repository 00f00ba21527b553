"""Stops a site whose processes seem to hold copies of a parameter, but have different values in it.

Processes with the same piece of a tensor form a *team*. Atoll uploads each value from one member,
and gives the merged value to all of them. If a model is really split into plain tensors, as by
Megatron's tensor parallelism, that would make its halves equal, and silently ruin it.

So each member compares a sample of its values with those of the team's first member:

    while joining       before anything is sent or written
    at `CHECKED_STEP`   for halves that began with equal values, because they had the same seed

The values count as different if their distance is well above rounding, and is a good part of how
far they have moved: from zero while joining, and in the checked step later on. The second check
never waits for a GPU or for another process. Buffers, such as BatchNorm's, may differ.
"""

from __future__ import annotations

import uuid
from collections import defaultdict

import torch
from torch import Event, Tensor

from atoll.common.protocol import site
from atoll.core.outcomes import Refused
from atoll.learner.distributed.boxes import Box, Team, Teams
from atoll.learner.distributed.devices import (
    HOST,
    has_passed,
    has_streams,
    training_stream,
    wait_for,
)
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.distributed.weights import Weights
from atoll.learner.errors import LearnerOverError

CHECKED_STEP = 10
NUM_VALUES = 64
"""How many values of each piece are compared."""
ROUNDING_ULPS, LEAST_ROUNDING = 4, 1e-5
"""Copies may differ by this many units of their dtype's last place, or by this share of a value."""
SHARE_OF_MOVE = 0.25
"""Unrelated values, or values with unrelated gradients, differ by 1.4 times their move."""
DIFFERENT = (
    "{name} has different values in the processes {first} and {rank}, although both seem to hold a "
    "copy of it. If the model is split, as by Megatron or by tensor, pipeline or expert "
    "parallelism without DTensors, pass its pieces to atoll.join as an atoll.SplitModel, each with "
    "its whole_shape and offset: see docs/guides/split-models.md. If these are copies, keep them "
    "equal, as DistributedDataParallel does"
)


class _Sample:
    """A few values from each of some pieces, on their way to the host."""

    def __init__(self, tensors: list[Tensor]):
        device = tensors[0].device
        self.values = torch.empty(
            (len(tensors), NUM_VALUES),
            dtype=torch.float32,
            device=HOST,
            pin_memory=has_streams(device),
        )
        """A row for each piece, padded with zeros."""
        rows = torch.zeros_like(self.values, device=device)
        for row, tensor in zip(rows, tensors, strict=True):
            stride = (tensor.numel() // NUM_VALUES) | 1  # an even one could stay in one column
            values = tensor.flatten()[::stride][:NUM_VALUES]
            row[: len(values)].copy_(values, non_blocking=True)
        self.values.copy_(rows, non_blocking=True)
        self.arrived: Event | None = (
            training_stream(device).record_event() if has_streams(device) else None
        )


class CopyCheck:
    """The check for one process. All of a site's processes create it together."""

    def __init__(self, ranks: Ranks | Alone, weights: Weights, teams: Teams):
        self._ranks, self._weights = ranks, weights
        self._id = ranks.exchange(uuid.uuid4().hex)[0]
        """Tells this learner's samples from those that an earlier learner has posted."""
        self._copies = defaultdict[Team, list[tuple[str, Box]]](list)
        """The pieces that this process shares with each of its teams."""
        for name, by_box in teams.items():
            for box, team in by_box.items():
                if len(team) > 1 and ranks.rank in team and not weights.specs[name].is_buffer:
                    self._copies[team].append((name, box))
        self._before_step: dict[Team, _Sample] = {}
        self._after_step: dict[Team, _Sample] = {}
        """The samples around `CHECKED_STEP`, for the teams that haven't been compared yet."""

    def check_now(self) -> None:
        """Raise JoinError in all processes if any copies differ. All have to call this together."""
        samples = self._sample()
        wait_for(sample.arrived for sample in samples.values() if sample.arrived is not None)
        for team, sample in samples.items():
            if team[0] == self._ranks.rank:
                self._ranks.post(self._key(team, step=0), sample.values)
        self._ranks.exchange(None)  # now all have posted

        def compare() -> None:
            for team, sample in samples.items():
                of_first = self._ranks.posted(self._key(team, step=0))
                assert of_first is not None
                self._compare(team, sample.values, of_first, before=None)

        self._ranks.agreed(compare)

    def before_step(self, step: int) -> None:
        """Call this when the next thing to change the weights is the step with this number."""
        if step == CHECKED_STEP:
            self._before_step = self._sample()

    def stepped(self, step: int) -> None:
        """Call this after each step. Raises LearnerOverError in a process whose copy differs."""
        if step == CHECKED_STEP:
            self._after_step = self._sample()
        for team, sample in list(self._after_step.items()):
            key = self._key(team, CHECKED_STEP)
            if not has_passed(sample.arrived):
                continue
            if team[0] == self._ranks.rank:
                self._ranks.post(key, sample.values)
            if (of_first := self._ranks.posted(key)) is not None:
                del self._after_step[team]
                try:
                    self._compare(team, sample.values, of_first, self._before_step[team].values)
                except ValueError as error:
                    site.report(Refused(str(error)))  # a restart won't help
                    raise LearnerOverError(str(error)) from None

    def _key(self, team: Team, step: int) -> str:
        return f"copies/{self._id}/{step}/{team}"

    @torch.no_grad()
    def _sample(self) -> dict[Team, _Sample]:
        return {
            team: _Sample([self._weights.tensor(name, box) for name, box in copies])
            for team, copies in self._copies.items()
        }

    def _compare(self, team: Team, own: Tensor, of_first: Tensor, before: Tensor | None) -> None:
        """Raise ValueError if a piece differs. `before` has the own values before the step."""
        distances = (own - of_first.view_as(own)).norm(dim=1).tolist()
        sizes = own.norm(dim=1).tolist()
        moves = sizes if before is None else (own - before).norm(dim=1).tolist()
        pieces = zip(self._copies[team], distances, sizes, moves, strict=True)
        for (name, box), distance, size, move in pieces:
            # The gradient of a bias may be pure rounding noise, which Adam turns into full steps.
            if before is not None and len(box.whole) < 2:
                continue
            ulp = torch.finfo(self._weights.dtypes[name]).eps
            rounding = size * max(ROUNDING_ULPS * ulp, LEAST_ROUNDING)
            if distance > rounding and distance > SHARE_OF_MOVE * move:
                raise ValueError(DIFFERENT.format(name=name, first=team[0], rank=self._ranks.rank))
