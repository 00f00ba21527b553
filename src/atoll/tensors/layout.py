"""The layout: how a model's tensors are divided into *fragments*, which are merged one at a time.

A fragment is a flat vector made of *pieces*, and a piece is a range of rows of one tensor. A large
tensor may be split over several fragments. Each row of each tensor is in exactly one fragment, and
a fragment has no gaps (`Layout.check`).

Every learner computes the layout from the names and shapes of its tensors, and can only join if the
result matches the run's, apart from the order of the tensors. So the layout must never depend on
the local dtype, device or memory addresses.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from atoll.tensors.frozen import is_same_tensor
from atoll.tensors.partition import partition
from atoll.tensors.pieces import FragmentLayout, FragmentPiece, TensorSpec
from atoll.tensors.tiles import ALIGN, TILE_NUMEL, Tile, tiles_of

if TYPE_CHECKING:
    from torch import Tensor, nn

MAX_LANES = 8
TILES_PER_LANE = 32
"""The lanes (`Layout.num_lanes`) are only doubled if each then has this many full tiles."""


@dataclass(frozen=True)
class Layout:
    """Which tensors are merged, and how they are split. The same throughout a run."""

    tensors: tuple[TensorSpec, ...]
    """The name, shape and kind of each merged tensor, in the model's order."""
    fragments: tuple[FragmentLayout, ...]
    """Each fragment's pieces, in the order of their values. Buffers come last."""
    frozen_digests: Mapping[str, str] = field(default_factory=dict)
    """The digest of each frozen tensor (`frozen.py`), by canonical name. They aren't merged."""
    tile_numel: int = TILE_NUMEL
    """The maximum number of values in a tile, the unit in which fragments are sent (`tiles.py`)."""

    @classmethod
    def from_specs(
        cls,
        tensors: Sequence[TensorSpec],
        num_fragments: int,
        frozen_digests: Mapping[str, str] | None = None,
    ) -> Layout:
        """Split `tensors` into fragments. Raises ValueError if there can't be that many."""
        fragments = partition(tensors, num_fragments)
        layout = cls(tuple(tensors), fragments, dict(frozen_digests or {}))
        layout.check()
        return layout

    @classmethod
    def from_module(
        cls,
        model: nn.Module,
        num_fragments: int,
    ) -> Layout:
        """The layout of a model's trained parameters and persistent floating-point buffers."""
        from atoll.tensors.describe import describe
        from atoll.tensors.frozen_digest import digest

        found = describe(model)
        digests = {name: digest(name, tensor) for name, tensor in found.frozen.items()}
        return cls.from_specs(found.specs, num_fragments, digests)

    @classmethod
    def from_tensors(
        cls,
        tensors: Mapping[str, Tensor],
        num_fragments: int,
        embeddings: Sequence[str] = (),
    ) -> Layout:
        """The layout of these tensors. `embeddings` names those that are embeddings.

        The layout has canonical names. So to copy values with `flat.gather` and `flat.scatter_`,
        pass them `canonical_tensors(tensors)`.
        """
        from atoll.tensors.describe import specs_of_tensors

        return cls.from_specs(specs_of_tensors(tensors, embeddings), num_fragments)

    @property
    def num_fragments(self) -> int:
        return len(self.fragments)

    @property
    def numel(self) -> int:
        return sum(spec.numel for spec in self.tensors)

    @property
    def is_lora(self) -> bool:
        """Whether all trained parameters belong to LoRA adapters, judging by their names."""
        return all("lora" in spec.name.lower() for spec in self.tensors if not spec.is_buffer)

    @cached_property
    def tiles(self) -> tuple[tuple[Tile, ...], ...]:
        """The tiles of each fragment."""
        # A *group* is the tiles that one merger (a worker of the syncer) needs together. Groups are
        # assigned round-robin, so a different first number for each fragment evens out the work.
        return tuple(
            tiles_of(fragment, self.tile_numel, first_group=number)
            for number, fragment in enumerate(self.fragments)
        )

    @property
    def num_lanes(self) -> int:
        """How many *lanes* the tiles are divided into: 1, 2, 4 or 8.

        This is the most mergers that can share the model on one machine. A learner sends each
        lane's tiles over separate connections, so it needn't know how many mergers there are.

        A model of 64 full tiles has 2 lanes, one of 128 has 4, and one of 256 or more has 8.
        """
        num_tiles, num_lanes = self.numel // self.tile_numel, 1
        while num_lanes < MAX_LANES and num_tiles >= 2 * num_lanes * TILES_PER_LANE:
            num_lanes *= 2
        return num_lanes

    def fingerprint(self) -> str:
        """sha256 over names, shapes, kinds, order, fragments and the frozen tensors' digests."""
        text = json.dumps(self.to_dict(), sort_keys=True, separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()

    def comparable_to(self, run: Layout) -> Layout:
        """A copy of this layout to compare with the run's. Frozen tensors that differ from the
        run's only by rounding or quantization get the run's digest.

        The same tensors in another order get the run's order and fragments, because no process of a
        pipeline knows the order of the whole model. They also get the run's kinds, because a site
        that lists plain tensors may not know which are embeddings.
        """
        frozen = dict(self.frozen_digests)
        for name, digest in run.frozen_digests.items():
            if name in frozen and is_same_tensor(frozen[name], digest):
                frozen[name] = digest
        own, of_run = (
            {(spec.name, spec.shape, spec.is_buffer) for spec in layout.tensors}
            for layout in (self, run)
        )
        is_same = own == of_run and self.num_fragments == run.num_fragments
        ordered = run if is_same else self
        return replace(
            self, tensors=ordered.tensors, fragments=ordered.fragments, frozen_digests=frozen
        )

    def to_dict(self) -> dict[str, Any]:
        """Plain values for JSON; `from_dict` restores an equal layout."""
        return {
            "strategy": "balanced",  # older runs have this in their fingerprint
            "tensors": [asdict(spec) | {"shape": list(spec.shape)} for spec in self.tensors],
            "fragments": [
                [asdict(piece) for piece in fragment.pieces] for fragment in self.fragments
            ],
            "frozen": dict(self.frozen_digests),
            "tile_numel": self.tile_numel,
        }

    @classmethod
    def from_dict(cls, plain: Mapping[str, Any]) -> Layout:
        """Read the result of `to_dict`. Raises ValueError if it isn't a valid layout."""
        try:
            tensors = [
                TensorSpec(**{**spec, "shape": tuple(spec["shape"])}) for spec in plain["tensors"]
            ]
            fragments = [
                FragmentLayout(tuple(FragmentPiece(**piece) for piece in pieces))
                for pieces in plain["fragments"]
            ]
            layout = cls(
                tensors=tuple(tensors),
                fragments=tuple(fragments),
                frozen_digests=dict(plain["frozen"]),
                tile_numel=plain["tile_numel"],
            )
            layout.check()
        except (KeyError, TypeError, ValueError) as error:
            raise ValueError(f"not a layout, or one from another version: {error!r}") from error
        return layout

    def check(self) -> None:
        """Raise ValueError unless every row is in exactly one fragment, without gaps."""
        _require(self.tile_numel > 0 and not self.tile_numel % ALIGN, "the size of its tiles")
        texts = (*self.frozen_digests, *self.frozen_digests.values())
        _require(all(isinstance(each, str) for each in texts), "the digests of its frozen tensors")
        self._check_rows()
        self._check_fragments()

    def _check_rows(self) -> None:
        """The pieces of each tensor must match it, and cover each of its rows once."""
        specs = {spec.name: spec for spec in self.tensors}
        _require(len(specs) == len(self.tensors), "a tensor is named twice")
        next_row = dict.fromkeys(specs, 0)
        pieces = [piece for fragment in self.fragments for piece in fragment.pieces]
        for piece in sorted(pieces, key=lambda piece: piece.row_start):
            spec = specs[piece.name]
            num_rows = piece.row_stop - piece.row_start
            _require(
                piece.row_start == next_row[piece.name],
                f"rows of {piece.name} have a gap or overlap",
            )
            _require(piece.numel == num_rows * spec.row_numel > 0, f"size of {piece.name}")
            _require((piece.kind, piece.is_buffer) == (spec.kind, spec.is_buffer), piece.name)
            _require(piece.stacked_columns == spec.stacked_columns, f"columns of {piece.name}")
            next_row[piece.name] = piece.row_stop
        for spec in self.tensors:
            _require(next_row[spec.name] == spec.num_rows, f"rows of {spec.name} are missing")

    def _check_fragments(self) -> None:
        """Each fragment's pieces must follow each other without gaps, with the buffers last."""
        for fragment in self.fragments:
            _require(bool(fragment.pieces), "a fragment is empty")
            offset = 0
            for piece in fragment.pieces:
                _require(piece.offset == offset, f"gap before {piece.name}")
                offset = piece.stop
            buffers = [piece.is_buffer for piece in fragment.pieces]
            _require(buffers == sorted(buffers), "a buffer comes before a parameter")


def _require(holds: bool, what: str) -> None:
    if not holds:
        raise ValueError(what)
