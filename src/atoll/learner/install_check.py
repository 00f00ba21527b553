"""Detects a loop that overwrites merged weights, or whose steps don't change the model at all.

An *install* writes a merged fragment (a group of tensors) into the model. If the loop trains its
own copy of the weights, such as fp32 master weights, its next step undoes the install. So now and
then we follow a few values through an install and the two steps after it. The second step shows how
far an ordinary step moves them. Each value then casts a *vote* on whether it was overwritten.

Suppose that an install moves a value from 1.00 to 1.50, and that the second step moves it by 0.01:

    after the first step    1.49    it survived
                            1.01    it was overwritten, from a copy that the install didn't reach
                            1.00    if it also stays there, it is clipped or pruned: no vote

A value only votes if the install moved it much further than a step does. Otherwise normal training
could have moved it back. None of this waits for a GPU: the votes are read at a later step.

`SpotChecks` (`spot_checks.py`) calls this. A *slice* is a range of a tensor that this process owns.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random

import torch
from torch import Tensor

from atoll.learner.device_scalars import DeviceScalars
from atoll.learner.distributed.division import Slice
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.errors import LearnerOverError

REST_STEPS = 16
"""Steps to wait before following another install, unless the last one was overwritten."""
NUM_SLICES, VALUES_PER_SLICE = 4, 1024
"""How many slices of tensors are followed through an install, and about how many values of each."""
MIN_INSTALL_TO_STEP_RATIO = 3.0
"""A value votes if the install moved it this many times as far as a step does."""
MIN_VOTES, OVERWRITTEN_SHARE = 8, 0.8
"""A tensor needs `MIN_VOTES` to be judged. It counts as overwritten if this share say so."""
MAX_STRIKES = 3
"""The learner stops when a tensor was overwritten this many times in a row."""
MAX_IDLE_CHECKS = 8
"""The model counts as untrained if no value changed in this many checks in a row."""
log = logging.getLogger("atoll.learner")


@dataclass(slots=True)
class _Followed:
    """Values sampled from some slices of a fragment, at four moments. Each list has a tensor for
    each slice, and is empty until its moment has come.
    """

    fragment: int
    slices: Sequence[Slice]
    before_install: list[Tensor]
    after_install: list[Tensor] = field(default_factory=list)
    after_step_1: list[Tensor] = field(default_factory=list)
    before_step_2: list[Tensor] = field(default_factory=list)
    """This equals `after_step_1`, unless there was another install in between."""


class InstallCheck:
    """Follows one install at a time. Wrap each in `installing`. Call `stepped` after each step."""

    def __init__(self, access: ModelAccess, has_optimizer: bool):
        self._access = access
        self._followed: _Followed | None = None
        self._follow_from_step = 0
        """No new install is followed before this step."""
        self._num_followed = 0
        """Seeds the random choice of slices, without touching the script's random numbers."""
        self._votes = DeviceScalars()
        """The results of `_count_votes` that are on their way from the GPU. `give` starts the
        copy, and `take` returns those that have arrived.
        """
        self._strikes = Counter[str]()
        """For each tensor, how many of its followed installs in a row were overwritten."""
        self._num_idle = 0
        """How many checks in a row have found that the steps changed no value."""
        self._has_optimizer = has_optimizer
        self._is_optimizer_idle = has_optimizer
        """Whether there is an optimizer, but it hasn't stepped since a change was last seen."""

    def optimizer_stepped(self) -> None:
        """Record that an optimizer that was passed to `join` has stepped."""
        self._is_optimizer_idle = False

    @contextmanager
    def installing(self, fragment: int, step: int) -> Iterator[None]:
        """Follow the install inside this block, if it is time to check one."""
        followed = self._followed
        if followed is None and step >= self._follow_from_step:
            slices = self._choose_slices(fragment)
            if slices:
                followed = _Followed(fragment, slices, before_install=self._sample(slices))
        yield
        if followed is not None and followed.fragment == fragment:
            # This is the followed install, or another install of the same fragment. In that case,
            # sample again, so that its change isn't taken for a step's.
            followed.before_step_2 = self._sample(followed.slices)
            if not followed.after_step_1:  # no step has been taken since the followed install
                followed.after_install = followed.before_step_2
            self._followed = followed

    def stepped(self, step: int) -> None:
        """Call this after each step. Raises LearnerOverError if a check fails."""
        if self._followed is not None:
            self._sample_after_step(self._followed, step)
        for votes in self._votes.take():
            self._check_overwritten(votes)
            self._check_idle(votes)

    def _sample_after_step(self, followed: _Followed, step: int) -> None:
        """Sample the followed values. After the second step, count the votes."""
        if self._access.refresh is not None:  # the tensors are copies, as of a JAX model's
            self._access.refresh(self._access.names_in([followed.fragment]))
        now = self._sample(followed.slices)
        if not followed.after_step_1:  # this was the first step
            followed.after_step_1 = followed.before_step_2 = now
            return
        self._votes.give(_count_votes(followed, now))
        self._followed = None
        self._follow_from_step = step + REST_STEPS

    def _choose_slices(self, fragment: int) -> list[Slice]:
        """Choose which slices of a fragment's parameters to follow: those of suspects (tensors
        with a strike), or else random ones.
        """
        slices = [slice_ for slice_ in self._access.slices[fragment] if not slice_.is_statistic]
        # Stay with a suspect until it is cleared.
        suspects = [slice_ for slice_ in slices if self._strikes[slice_.name]]
        self._num_followed += 1
        if suspects:
            return suspects[:NUM_SLICES]
        return Random(self._num_followed).sample(slices, min(NUM_SLICES, len(slices)))

    @torch.no_grad()
    def _sample(self, slices: Sequence[Slice]) -> list[Tensor]:
        """Copy evenly spaced values of each slice, in fp32. The positions never change."""
        samples = []
        for slice_ in slices:
            values = self._access.read(slice_)
            # `| 1` makes the stride odd. An even one could hit the same columns in every row.
            stride = (len(values) // VALUES_PER_SLICE) | 1
            samples.append(values[::stride].to(self._access.device, torch.float32, copy=True))
        return samples

    def _check_overwritten(self, votes: Mapping[str, float]) -> None:
        """Count a strike for each overwritten tensor in a result of `_count_votes`. Raises at
        `MAX_STRIKES`.
        """
        for name in [key.removesuffix(" votes") for key in votes if key.endswith(" votes")]:
            num_votes = votes[f"{name} votes"]
            if num_votes < MIN_VOTES:
                continue
            if votes[f"{name} overwritten"] < OVERWRITTEN_SHARE * num_votes:
                del self._strikes[name]  # the install survived, which ends the streak
                continue
            self._strikes[name] += 1
            self._follow_from_step = 0  # check the very next install
            if self._strikes[name] >= MAX_STRIKES:
                raise LearnerOverError(
                    f"{name} returned to its old values right after each of {MAX_STRIKES} merges, "
                    "so this site undoes the other sites' training. Something writes its own copy "
                    "of the weights into the model, such as an optimizer with fp32 master weights. "
                    "Train the model's own parameters, or pass the copies as params=. "
                    "With JAX, continue with the parameters that step() returns"
                )

    def _check_idle(self, votes: Mapping[str, float]) -> None:
        """Warn or raise if the steps changed no value in `MAX_IDLE_CHECKS` checks in a row."""
        if any(count for key, count in votes.items() if key.endswith(" changed")):
            self._num_idle = 0
            self._is_optimizer_idle = self._has_optimizer
            return
        self._num_idle += 1
        if self._num_idle == MAX_IDLE_CHECKS:
            what = "the steps don't seem to change the model, so this site sends no training"
            if self._is_optimizer_idle:
                raise LearnerOverError(
                    f"{what}. The optimizer that it joined with isn't taking steps: join with the "
                    "model and the optimizer that the loop trains"
                )
            # This may be harmless: the learning rate is 0, there are no rewards yet, or only a few
            # rows of an embedding are trained.
            log.warning("%s. Is the learning rate 0, or does the loop train a copy?", what)


def _count_votes(followed: _Followed, now: Sequence[Tensor]) -> dict[str, Tensor]:
    """For each tensor, count the values that vote, the votes for "overwritten", and the values that
    the two steps changed. The keys are "NAME votes", "NAME overwritten" and "NAME changed", because
    `DeviceScalars` only carries flat groups of numbers.
    """
    counts = {}
    samples = (
        followed.before_install,
        followed.after_install,
        followed.after_step_1,
        followed.before_step_2,
        now,
    )
    for slice_, before, installed, stepped, before_step_2, after_step_2 in zip(
        followed.slices, *samples, strict=True
    ):
        second_step = (after_step_2 - before_step_2).abs()
        # After the first step: the distances from the values before and after the install.
        from_old = (stepped - before).abs()
        from_new = (stepped - installed).abs()
        # Estimate a step's size generously: the largest of this value's second step, the RMS of
        # all values' second steps, and this value's first step, from wherever that began.
        rms_step = second_step.square().mean().sqrt()
        first_step = from_old.minimum(from_new)
        usual_step = second_step.maximum(rms_step).maximum(first_step)
        has_moved_far = (installed - before).abs() > MIN_INSTALL_TO_STEP_RATIO * usual_step
        # A clipped or pruned value stays exactly at its old value.
        is_not_pinned = from_old + second_step > 0
        votes = has_moved_far & is_not_pinned
        counts[f"{slice_.name} votes"] = votes.sum()
        counts[f"{slice_.name} overwritten"] = (votes & (from_old < from_new)).sum()
        counts[f"{slice_.name} changed"] = (from_new + second_step).count_nonzero()
    return counts
