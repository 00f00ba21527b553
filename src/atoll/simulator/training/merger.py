"""Merges pseudo-gradients for `atoll.simulate`, in memory and without a syncer process.

`FragmentMerger` uses the same arithmetic (`tensors/merge.py`) and the same trust checks on the
pseudo-gradients (`tensors/trust.py`) as a real run. Like a real merger, it works on *tiles*, which
are pieces of a fragment. A merge returns a new state and doesn't modify the old state.

`OwnMerger` replaces Atoll's merge rule or outer optimizer with the caller's. The sites' weights,
the trust checks and the codecs still apply.

Here a pseudo-gradient is the site's values minus the shared model's. The caller's functions use the
opposite sign, like a gradient, so `OwnMerger` negates what goes in and out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from math import fsum, prod

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from atoll.common.store.log.chain import tile_digest, version_digest
from atoll.core.effects import Merge
from atoll.core.ids import USUAL, Coding
from atoll.core.settings import SettingsError
from atoll.tensors import kernels
from atoll.tensors.codecs import Payload, decode
from atoll.tensors.layout import Layout
from atoll.tensors.merge import (
    Measured,
    MergedTiles,
    MergeError,
    TiledPseudoGradient,
    measured,
    merged_buffers,
    peak,
    products,
)
from atoll.tensors.pieces import FragmentLayout, Piece
from atoll.tensors.published import Published
from atoll.tensors.settings import Codec, MergeSettings, OuterSettings, Rule, codec_of
from atoll.tensors.tile_files import TileFile, packed, unpack_
from atoll.tensors.tiles import Tile, tiles_of
from atoll.tensors.trust import Claim, Sums, Verdict, WorkHistory, judge

MergeFunction = Callable[[Tensor, Tensor, str], Tensor]
"""Takes a tensor's stacked pseudo-gradients, their weights and its name. Returns the merged one."""
OuterFunction = Callable[[list[nn.Parameter]], Optimizer]
"""Creates the outer optimizer for a fragment's parameters."""
PLAIN_STEP = OuterSettings(lr=1.0, momentum=0.0)
"""Outer settings that apply a change to the model unmodified."""


@dataclass(frozen=True, slots=True)
class EncodedPseudoGradient:
    """A pseudo-gradient of a whole fragment in one codec, with the fields of its `trust.Claim`."""

    name: str
    codec: Codec
    payload: Payload
    weight: float
    scale: float = 1.0
    rounds: float = 1.0
    is_guest: bool = False
    has_share: bool = False

    @property
    def claim(self) -> Claim:
        coding: Coding = "int2" if self.codec == "int2" else USUAL
        return Claim(
            self.name, self.weight, self.scale, self.rounds, self.is_guest, self.has_share, coding
        )


@dataclass(frozen=True, slots=True)
class FragmentState:
    """A fragment's published version, and the merge state that belongs to it."""

    published: Published
    momentum: tuple[Tensor, ...]
    """The outer momentum of each tile."""
    last_step: tuple[Measured, ...] = ()
    """For each tile, the change that produced this version. Empty for version 0."""

    @property
    def version(self) -> int:
        return self.published.version


@dataclass(frozen=True, slots=True)
class MergeResult:
    """The fragment's next state, and the results of the trust checks (see `trust.Verdict`)."""

    state: FragmentState
    outliers: tuple[str, ...] = ()
    cosines: tuple[tuple[str, float], ...] = ()


@dataclass(frozen=True, slots=True)
class Step:
    """The inputs of a fragment's outer step. Each pseudo-gradient has all of its tiles."""

    outer: OuterSettings
    rule: Rule
    pseudo_gradients: Sequence[TiledPseudoGradient]

    def merged_tiles(self, group: Sequence[Tile]) -> MergedTiles:
        """Merge one group of tiles by the step's rule."""
        pseudo_gradients = [
            replace(each, tiles=[each.tiles[tile.number] for tile in group])
            for each in self.pseudo_gradients
        ]
        return MergedTiles(kernels, self.rule, group, pseudo_gradients)


class FragmentMerger:
    """Merges fragment `number` of a model. All fragments of a run share one `history`."""

    def __init__(
        self,
        fragment: FragmentLayout,
        settings: MergeSettings,
        history: WorkHistory | None = None,
        number: int = 0,
    ) -> None:
        self.fragment, self.settings, self.tiles = fragment, settings, tiles_of(fragment)
        self._history, self._number = history or WorkHistory(), number
        self._coding: Coding = USUAL

    def initial(self, theta: Tensor) -> FragmentState:
        """Create the state of version 0 from flat fp32 values."""
        digests = [tile_digest(TileFile.exact(packed(tile, theta)).body) for tile in self.tiles]
        momentum = tuple(torch.zeros(tile.size, dtype=torch.bfloat16) for tile in self.tiles)
        return FragmentState(Published(0, version_digest("", digests), theta.clone()), momentum)

    def follow(self, order: Merge) -> None:
        """Encode the next merge's result in the coding that the syncer's core has ordered."""
        self._coding = order.coding

    def merge(
        self, state: FragmentState, pseudo_gradients: Sequence[EncodedPseudoGradient]
    ) -> MergeResult:
        """Compute the next version. Raises MergeError if there are infinite or NaN values."""
        ordered = sorted(pseudo_gradients, key=lambda each: each.name)
        numel, outer = self.fragment.numel, self.settings.outer.at(state.version + 1)
        sent = [self._tiled(decode(part.codec, part.payload, numel)) for part in ordered]
        claims, sums = [part.claim for part in ordered], self._sums(state, sent, outer)
        verdict = judge(self._number, numel, claims, sums, self._history, outer)
        merged = self._step(state, sent, verdict, [claim.is_guest for claim in claims])
        return MergeResult(merged, verdict.outliers, verdict.cosines)

    def _sums(
        self, state: FragmentState, sent: Sequence[Sequence[Measured]], outer: OuterSettings
    ) -> Sums:
        """Compute the norms, inner products and peaks for the trust checks, which skip buffers."""
        judged = [tile.number for tile in self.tiles if not tile.is_buffer]
        agreement = torch.zeros(len(sent), len(sent), dtype=torch.float64)
        for tile in judged:
            agreement += products(kernels, [each[tile].file for each in sent], None)
        return Sums(
            tuple(fsum(fsum(each[tile].squares) for tile in judged) for each in sent),
            tuple(map(tuple, agreement.tolist())),
            tuple(max((peak(each[tile].file) for tile in judged), default=0.0) for each in sent),
            float(state.published.values[: self.fragment.first_buffer].double().square().sum()),
            fsum(fsum(increment.squares) for increment in state.last_step) / outer.lr**2,
        )

    def _tiled(self, flat: Tensor) -> list[Measured]:
        """Split a fragment's flat values into fp32 tiles."""
        try:
            files = [TileFile.of("fp32", packed(tile, flat)) for tile in self.tiles]
        except ValueError as error:
            raise MergeError("a change has infinite or NaN values") from error
        return [measured(kernels, tile, file) for tile, file in zip(self.tiles, files, strict=True)]

    def _step(
        self,
        state: FragmentState,
        sent: Sequence[Sequence[Measured]],
        verdict: Verdict,
        guests: Sequence[bool],
    ) -> FragmentState:
        """Apply the outer step, weighting the pseudo-gradients as the trust checks decided."""
        outer_step = self._make_step(
            state, list(map(TiledPseudoGradient, sent, verdict.parameters, guests))
        )
        codec = codec_of(self._coding, self.settings.downlink_codec)
        values, momentum = state.published.values.clone(), tuple(map(torch.clone, state.momentum))
        step: list[Measured] = []
        for tiles in self._groups():
            if tiles[0].is_buffer:
                files = [each[tiles[0].number].file for each in sent]
                terms = list(zip(files, verdict.buffers, strict=True))
                step.append(Measured(merged_buffers(packed(tiles[0], values), terms), ()))
                unpack_(tiles[0], step[-1].file.values(), values)
                continue
            merged = outer_step.merged_tiles(tiles)
            for index, tile in enumerate(tiles):
                step.append(merged.step_(index, momentum[tile.number], outer_step.outer, codec))
                unpack_(tile, packed(tile, values) + step[-1].file.values(), values)
        digests = [tile_digest(increment.file.body) for increment in step]
        digest = version_digest(state.published.digest, digests)
        return FragmentState(Published(state.version + 1, digest, values), momentum, tuple(step))

    def _make_step(
        self, state: FragmentState, pseudo_gradients: Sequence[TiledPseudoGradient]
    ) -> Step:
        return Step(self.settings.outer.at(state.version + 1), self.settings.rule, pseudo_gradients)

    def _groups(self) -> list[list[Tile]]:
        """The fragment's tiles, in the groups that have to be merged together."""
        return [list(tiles) for _, tiles in groupby(self.tiles, lambda tile: tile.group)]


class OwnMerger(FragmentMerger):
    """A merger with the caller's merge function or outer optimizer. Call `use` before `initial`.

    The caller's optimizer has state, so each merge has to continue from the previous merge's
    result.
    """

    def use(self, layout: Layout, merge: MergeFunction | None, outer: OuterFunction | None) -> None:
        """Set the merge function and the outer optimizer. None keeps Atoll's default."""
        self._merge, self._make_outer = merge, outer
        self._shapes = {spec.name: spec.shape for spec in layout.tensors}
        self._pieces = [piece for piece in self.fragment.pieces if not piece.is_buffer]
        self._outer: Optimizer | None = None

    def initial(self, theta: Tensor) -> FragmentState:
        self._exact = theta.clone()
        """The values that the caller's outer optimizer updates. The published values follow them,
        but go through the downlink codec."""
        self._parameters = [nn.Parameter(self._view(self._exact, piece)) for piece in self._pieces]
        if self._make_outer is not None and self._parameters:
            self._outer = self._make_outer(self._parameters)
        return super().initial(theta)

    def _make_step(
        self, state: FragmentState, pseudo_gradients: Sequence[TiledPseudoGradient]
    ) -> Step:
        step = super()._make_step(state, pseudo_gradients)
        change = (
            self._change_by_rule(step)
            if self._merge is None
            else self._change_by_function(pseudo_gradients)
        )
        if self._outer is None:
            return Step(step.outer, "mean", [TiledPseudoGradient(self._tiled(change), 1.0)])
        for parameter, piece in zip(self._parameters, self._pieces, strict=True):
            parameter.grad = -self._view(change, piece)
        before = self._exact.clone()
        self._outer.step()
        return Step(
            PLAIN_STEP, "mean", [TiledPseudoGradient(self._tiled(self._exact - before), 1.0)]
        )

    def _change_by_rule(self, step: Step) -> Tensor:
        """Merge by Atoll's rule, without an outer optimizer. Returns the flat merged change."""
        change = torch.zeros(self.fragment.numel)
        for tiles in self._groups():
            if not tiles[0].is_buffer:
                merged = step.merged_tiles(tiles)
                for index, tile in enumerate(tiles):
                    momentum = torch.zeros(tile.size, dtype=torch.bfloat16)
                    unpack_(
                        tile,
                        merged.step_(index, momentum, PLAIN_STEP, "fp32").file.values(),
                        change,
                    )
        return change

    def _change_by_function(self, pseudo_gradients: Sequence[TiledPseudoGradient]) -> Tensor:
        """Merge each tensor with the caller's function. Returns the flat merged change."""
        assert self._merge is not None
        pseudo_gradients = [each for each in pseudo_gradients if each.coefficient]
        change = torch.zeros(self.fragment.numel)
        sent = torch.zeros(len(pseudo_gradients), self.fragment.numel)
        for flat, pseudo_gradient in zip(sent, pseudo_gradients, strict=True):
            for tile in self.tiles:
                unpack_(tile, pseudo_gradient.tiles[tile.number].file.values(), flat)
        for piece in self._pieces if pseudo_gradients else ():
            stacked = -torch.stack([self._view(flat, piece) for flat in sent])
            weights = torch.tensor([each.coefficient for each in pseudo_gradients])
            merged: object = self._merge(stacked, weights, self._name_of(piece))
            if not isinstance(merged, Tensor) or merged.shape != stacked.shape[1:]:
                what = tuple(merged.shape) if isinstance(merged, Tensor) else type(merged).__name__
                raise SettingsError(
                    f"merge has returned {what} for {piece.name}: return a tensor of shape "
                    f"{tuple(stacked.shape[1:])}, like one site's pseudo-gradient"
                )
            self._view(change, piece).copy_(-merged.detach())
        return change

    def _name_of(self, piece: Piece) -> str:
        """A unique name for a tensor or a range of its rows, so a merge function can keep state."""
        if piece.numel == prod(self._shapes[piece.name]):
            return piece.name
        return f"{piece.name}[{piece.row_start}:{piece.row_stop}]"

    def _view(self, flat: Tensor, piece: Piece) -> Tensor:
        """The piece's values in `flat`, shaped like its tensor."""
        shape = self._shapes[piece.name]
        return flat[piece.offset : piece.stop].view((-1, *shape[1:]) if shape else ())
