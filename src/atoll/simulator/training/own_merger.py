"""Merges with the caller's own merge function or outer optimizer, for `atoll.simulate`.

`FragmentMerger` describes each merge as a `Step`: weighted pseudo-gradients, a rule to merge them,
and the settings of the outer optimizer. `OwnMerger` does the caller's share of that work first, and
substitutes a step that has the result as its only pseudo-gradient. So the sites' weights, the trust
checks and the compression still apply.

Inside Atoll, a pseudo-gradient is the site's values minus the shared model's. The caller's
functions use the opposite sign, like a gradient, so everything that goes in or out is negated.

A fragment's values are one flat tensor. A *piece* is the range of it that belongs to one parameter,
or to some rows of one. A *tile* is a range that Atoll's own merge code handles at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import prod

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.core.settings import SettingsError
from atoll.simulator.training.merger import FragmentMerger, FragmentState, Step
from atoll.tensors.layout import Layout
from atoll.tensors.merge import TiledPseudoGradient
from atoll.tensors.pieces import FragmentPiece
from atoll.tensors.settings import MergeSettings, OuterSettings
from atoll.tensors.tile_files import unpack_
from atoll.tensors.trust_records import WorkHistory

MergeFunction = Callable[[Tensor, Tensor, str], Tensor]
"""Takes a tensor's stacked pseudo-gradients, their weights and its name. Returns the merged one."""
OuterFunction = Callable[[list[nn.Parameter]], Optimizer]
"""Creates the outer optimizer for a fragment's parameters."""
PLAIN_STEP = OuterSettings(lr=1.0, momentum=0.0)
"""Outer settings that apply a change to the model unmodified."""


class OwnMerger(FragmentMerger):
    """A merger with the caller's `merge` function, `outer` optimizer, or both.

    For either, None keeps Atoll's. Call `initial` before `merge`. The caller's optimizer has state,
    so each merge has to continue from the previous merge's result.
    """

    def __init__(
        self,
        layout: Layout,
        number: int,
        settings: MergeSettings,
        history: WorkHistory,
        merge: MergeFunction | None,
        outer: OuterFunction | None,
    ) -> None:
        super().__init__(layout.fragments[number], settings, history, number)
        self._merge = merge
        self._make_outer = outer
        self._shapes = {spec.name: spec.shape for spec in layout.tensors}
        self._pieces = [piece for piece in self.fragment.pieces if not piece.is_buffer]
        self._outer: Optimizer | None = None
        """The caller's optimizer; None if there is none, or the fragment has only buffers."""

    def initial(self, values: Tensor) -> FragmentState:
        """Create the state of version 0, and the caller's optimizer."""
        self._exact = values.clone()
        """The values that the caller's optimizer updates. The published values follow them, but
        each change to those is compressed."""
        self._parameters = [nn.Parameter(self._view(self._exact, piece)) for piece in self._pieces]
        """Views of `_exact`, one for each piece."""
        if self._make_outer is not None and self._parameters:
            self._outer = self._make_outer(self._parameters)
        return super().initial(values)

    def _adjust_step(self, step: Step) -> Step:
        """Merge here, and return a step whose only pseudo-gradient is the result.

        `FragmentMerger` calls this hook in each merge, before it applies the step.
        """
        if self._merge is None:
            change = self._merge_by_rule(step)
        else:
            change = self._merge_by_function(self._merge, step.pseudo_gradients)
        outer_settings = step.outer
        if self._outer is not None:
            change = self._run_optimizer(self._outer, change)
            outer_settings = PLAIN_STEP  # Atoll's optimizer only passes the change on
        result = TiledPseudoGradient(self._split_into_tiles(change), coefficient=1.0)
        return Step(outer_settings, rule="mean", pseudo_gradients=[result])

    def _run_optimizer(self, optimizer: Optimizer, merged: Tensor) -> Tensor:
        """Take a step with the merged pseudo-gradient. Returns how the flat values have changed."""
        for parameter, piece in zip(self._parameters, self._pieces, strict=True):
            parameter.grad = -self._view(merged, piece)
        before = self._exact.clone()
        optimizer.step()
        return self._exact - before

    def _merge_by_rule(self, step: Step) -> Tensor:
        """Merge by Atoll's rule. Returns the flat merged pseudo-gradient.

        Atoll's code merges and steps in one go, so this asks it for an uncompressed plain step.
        """
        change = torch.zeros(self.fragment.numel)
        for group in self._tile_groups():  # tiles that are merged together, such as a matrix
            if group[0].is_buffer:  # the base class averages buffers, without an outer step
                continue
            merged = step.merged_tiles(group)
            for index, tile in enumerate(group):
                no_momentum = torch.zeros(tile.size, dtype=torch.bfloat16)
                tile_change = merged.step_(index, no_momentum, PLAIN_STEP, "fp32")
                unpack_(tile, tile_change.file.values(), change)  # write it into `change`
        return change

    def _merge_by_function(
        self, merge: MergeFunction, pseudo_gradients: Sequence[TiledPseudoGradient]
    ) -> Tensor:
        """Merge each piece with the caller's function. Returns the flat merged pseudo-gradient."""
        change = torch.zeros(self.fragment.numel)
        # The trust checks reject a pseudo-gradient by giving it a coefficient of 0.
        accepted = [each for each in pseudo_gradients if each.coefficient]
        if not accepted:
            return change
        sent = torch.zeros(len(accepted), self.fragment.numel)
        for flat, pseudo_gradient in zip(sent, accepted, strict=True):
            for tile in self.tiles:
                unpack_(tile, pseudo_gradient.tiles[tile.number].file.values(), flat)
        for piece in self._pieces:
            stacked = -torch.stack([self._view(flat, piece) for flat in sent])
            weights = torch.tensor([each.coefficient for each in accepted])
            merged: object = merge(stacked, weights, self._name_of(piece))
            if not isinstance(merged, Tensor) or merged.shape != stacked.shape[1:]:
                what = tuple(merged.shape) if isinstance(merged, Tensor) else type(merged).__name__
                raise SettingsError(
                    f"merge has returned {what} for {piece.name}: return a tensor of shape "
                    f"{tuple(stacked.shape[1:])}, like one site's pseudo-gradient"
                )
            self._view(change, piece).copy_(-merged.detach())
        return change

    def _name_of(self, piece: FragmentPiece) -> str:
        """A unique name for a tensor or a range of its rows, so a merge function can keep state."""
        if piece.numel == prod(self._shapes[piece.name]):
            return piece.name
        return f"{piece.name}[{piece.row_start}:{piece.row_stop}]"

    def _view(self, flat: Tensor, piece: FragmentPiece) -> Tensor:
        """The piece's values in `flat`, shaped like its tensor."""
        shape = self._shapes[piece.name]
        return flat[piece.offset : piece.stop].view((-1, *shape[1:]) if shape else ())
