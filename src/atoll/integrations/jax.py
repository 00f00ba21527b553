"""`join` for JAX training loops, where each step returns the parameters as a new pytree.

    learner, params = join(params)
    with learner:
        is_running = True
        while is_running:
            params, loss = train_step(params)
            params, is_running = learner.step(params, tokens=tokens, loss=loss)

Atoll's `Learner`, which exchanges weights with the run, only knows torch tensors that it can change
in place. So it gets a torch copy of the parameters in host memory, which is updated on demand:

1. `JaxLearner.step` calls `Learner.step`.
2. If that is about to read or change some tensors, it first calls `_refresh`, which copies them
   from the device to the host. It may then write the run's merged weights into the host copy.
3. `JaxLearner.step` copies the same tensors back to the device, and returns the new pytree.

This happens when a step sends or receives a fragment (a group of the model's tensors), and the step
then waits for the device. So do the two steps in which the learner checks that received weights
were kept (`learner/spot_checks.py`). Other steps copy nothing, and don't wait.

JAX and PyTorch learners can train the same model if `to_run` returns the names and shapes of the
PyTorch model.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import jax
import jax.numpy as jnp
import torch
from torch import Tensor

import atoll

Params = Any
"""A pytree of floating-point arrays."""


def by_path(params: Params) -> dict[str, jax.Array]:
    """All arrays by their path, such as `layers.0.kernel`."""
    leaves, _ = jax.tree_util.tree_flatten_with_path(params)
    return {jax.tree_util.keystr(at, simple=True, separator="."): leaf for at, leaf in leaves}


def join(
    params: Params,
    *,
    job: atoll.Job | None = None,
    invite: str | Path | atoll.Invite = "",
    name: str = "",
    to_run: Callable[[Params], dict[str, jax.Array]] = by_path,
    options: atoll.SiteOptions | None = None,
) -> tuple[JaxLearner, Params]:
    """Join a run. Returns the learner and the run's current parameters.

    With a `job`, the sites divide its length and its batch: the loop has to use the accumulation in
    `learner.assignment`. Read its samples with `learner.batches`, and get each step's learning rate
    from `learner.scaled`. Without a job, the run needs a length of its own.

    `to_run` maps your parameters to the names and shapes that the run uses, for example those of a
    PyTorch model. It may transpose, reshape, split and concatenate arrays, but it must not change
    any values. Atoll works out the inverse mapping automatically. Save the optimizer's state
    yourself.
    """
    arrays = to_run(params)  # without jit, which would sort the names
    # Check that `to_run` only rearranges values: the round trip must give the same parameters.
    round_trip = _from_run(to_run, params, arrays)
    pairs = zip(jax.tree.leaves(params), jax.tree.leaves(round_trip), strict=True)
    if not all(jnp.array_equal(before, after) for before, after in pairs):
        raise atoll.JoinError(
            "to_run modifies the values: it may only rearrange them, and must return each one "
            "exactly once"
        )
    copies = {key: _to_torch(array) for key, array in arrays.items()}
    site = atoll.Site(invite, name, options)
    if job is not None:
        site.assign(job)
    learner = site.join(None, params=copies)  # writes the run's weights into `copies`
    jax_learner = JaxLearner(learner, copies, to_run)
    return jax_learner, jax_learner.with_copies(params, tuple(copies))


class JaxLearner:
    """The learner that `join` returns. Its attribute `learner` is the underlying `atoll.Learner`,
    to which `batches` and `scaled` are forwarded.
    """

    def __init__(
        self,
        learner: atoll.Learner,
        copies: dict[str, Tensor],
        to_run: Callable[[Params], dict[str, jax.Array]],
    ):
        self.learner = learner
        self.batches, self.scaled = learner.batches, learner.scaled
        self._copies = copies
        """The host copy: a torch tensor for each name that `to_run` returns."""
        self._params: Params = None
        """The loop's latest parameters, which `_refresh` reads. None before the first step."""
        self._refreshed: tuple[str, ...] = ()
        """The tensors that were copied to the host in this step. They are sorted, because `jit`
        compiles `_select` once for each distinct tuple.
        """
        self._loss: float | None = None
        """The loss that the last step has reported."""

        def select(params: Params, names: tuple[str, ...]) -> dict[str, jax.Array]:
            arrays = to_run(params)
            return {name: arrays[name] for name in names}

        def put(params: Params, new: dict[str, jax.Array]) -> Params:
            return _from_run(to_run, params, to_run(params) | new)

        self._select = jax.jit(select, static_argnums=1)
        """Returns the named arrays of a pytree, in the run's shapes."""
        self._put = jax.jit(put)
        """Returns a pytree in which these arrays, given by the run's names, are replaced."""
        learner.refresh_with(self._refresh)

    def step(
        self, params: Params, *, tokens: int, loss: jax.Array | float | None = None
    ) -> tuple[Params, bool]:
        """Call this after each step. Returns the new parameters, and whether the run continues."""
        if isinstance(loss, jax.Array):
            # Don't wait for the device. If it hasn't computed the loss yet, repeat the last one.
            loss = float(loss) if loss.is_ready() else self._loss
        self._loss = loss
        self._params = params
        self._refreshed = ()
        is_running = self.learner.step(tokens=tokens, loss=loss)  # may call `_refresh`
        # Keep the result: when the learner closes, it calls `_refresh` to send its remaining work.
        self._params = self.with_copies(params, self._refreshed)
        return self._params, is_running

    @property
    def assignment(self) -> atoll.Assignment:
        """This site's share of the job, such as the gradient accumulation that it has to use."""
        return self.learner.assignment

    @property
    def progress(self) -> float:
        """The run's progress from 0 to 1."""
        return self.learner.progress

    @property
    def data_seed(self) -> int:
        """A seed for shuffling your data. It differs between learners and changes on restart."""
        return self.learner.data_seed

    def _refresh(self, names: Sequence[str]) -> None:
        """Copy these tensors from the device to the host copy, which the learner is about to use.

        Each tensor is copied only once per step. A tensor may be split over two fragments, and a
        second copy would overwrite what was just installed for the first.
        """
        names = [name for name in names if name not in self._refreshed]
        self._refreshed = tuple(sorted({*self._refreshed, *names}))
        for name, array in self._select(self._params, tuple(names)).items():
            self._copies[name].copy_(_to_torch(array))

    def with_copies(self, params: Params, names: tuple[str, ...]) -> Params:
        """The parameters, with the named tensors replaced by their values in the host copy."""
        if not names:
            return params
        # Clone, because DLPack shares memory, and the learner later changes the host copy in place.
        new = {name: jnp.from_dlpack(self._copies[name].clone()) for name in names}
        changed = self._put(params, new)
        return jax.tree.map(lambda old, now: jax.device_put(now, old.sharding), params, changed)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.learner.__exit__(kind, error, trace)


def _from_run(
    to_run: Callable[[Params], dict[str, jax.Array]], params: Params, arrays: dict[str, jax.Array]
) -> Params:
    """The inverse of `to_run`: turn `arrays` into a pytree with the structure of `params`.

    `to_run` only rearranges values, so as a linear map it is a permutation, whose inverse is its
    transpose. Backpropagation applies exactly that transpose, so `jax.vjp` computes the inverse.
    """
    _, transpose = jax.vjp(to_run, params)
    return transpose(arrays)[0]


def _to_torch(array: jax.Array) -> Tensor:
    """Copy an array into a contiguous CPU tensor that has its own memory."""
    host = jax.device_put(array, jax.devices("cpu")[0])
    return torch.utils.dlpack.from_dlpack(host).clone(memory_format=torch.contiguous_format)
