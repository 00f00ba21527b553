"""Cutting fragments into tiles, and the tiles' files."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from atoll.tensors import Layout, TensorSpec
from atoll.tensors.pieces import Kind
from atoll.tensors.settings import CODECS, Codec
from atoll.tensors.tile_files import TileFile, checksum, packed
from atoll.tensors.tiles import ALIGN
from tiled import files_of, values_in

ODD = [(), (1,), (256,), (257,), (2, 1500), (1, 513), (700, 1), (3, 17, 18), (8, 3, 3, 3)]
shapes = st.sampled_from(ODD) | st.lists(st.integers(1, 20), max_size=3).map(tuple)
tensors = st.tuples(shapes, st.sampled_from(["usual", "embedding", "buffer"]))


def layout_of(given: list[tuple[tuple[int, ...], str]], P: int, tile_numel: int) -> Layout:
    specs = []
    for number, (shape, use) in enumerate(given):
        kind: Kind = "vector" if len(shape) < 2 else "embedding" if use == "embedding" else "matrix"
        specs.append(TensorSpec(f"t{number}", shape, kind, use == "buffer"))
    specs.sort(key=lambda spec: spec.is_buffer)
    P = min(P, sum(spec.num_rows for spec in specs))
    return replace(Layout.from_specs(specs, P), tile_numel=tile_numel)


@pytest.mark.slow
@settings(max_examples=100)
@given(st.lists(tensors, min_size=1, max_size=8), st.integers(1, 4), st.sampled_from([256, 1024]))
@example([(shape, use) for shape in ODD for use in ("usual", "embedding", "buffer")], 3, 512)
def test_tiles_cover_every_value_once(given: list, P: int, tile_numel: int) -> None:
    layout = layout_of(given, P, tile_numel)
    specs = {spec.name: spec for spec in layout.tensors}
    seen = {name: [] for name in specs}
    for fragment, tiles in zip(layout.fragments, layout.tiles, strict=True):
        assert [tile.number for tile in tiles] == list(range(len(tiles)))
        groups = {}
        for tile in tiles:
            assert tile.size <= tile_numel and not tile.size % ALIGN
            assert [span.at for span in tile.spans[1:]] == [span.end for span in tile.spans[:-1]]
            for span in tile.spans:
                piece, row_numel = span.piece, specs[span.piece.name].row_numel
                assert not span.at % ALIGN, "no block spans two tensors"
                assert piece.is_buffer == tile.is_buffer
                first, stop = span.rows.start, span.rows.stop
                skipped = span.in_tensor.start - first * span.piece.row_numel
                start = first * row_numel + skipped
                assert start - piece.row_start * row_numel == span.start - piece.offset
                assert 0 <= stop * row_numel - start - span.numel < row_numel
                assert row_numel > tile_numel or not (skipped or span.numel % row_numel)
                seen[piece.name] += range(start, start + span.numel)
                if piece.kind != "embedding" and not piece.is_buffer:
                    assert groups.setdefault(piece, tile.group) == tile.group, "it has one owner"
        flat = torch.arange(1.0, fragment.numel + 1)
        assert torch.equal(values_in(tiles, files_of(tiles, "fp32", flat)), flat)
        total = sum(checksum(tile, packed(tile, flat)) for tile in tiles)
        assert total % 2**32 == int(flat.view(torch.int32).sum()) % 2**32
    assert all(sorted(seen[name]) == list(range(spec.numel)) for name, spec in specs.items())


@pytest.mark.parametrize("codec", CODECS)
def test_small_changes_survive_beside_large_ones_and_buffers_are_exact(codec: Codec) -> None:
    (tiles,) = layout_of([((5,), "usual"), ((5,), "usual"), ((3,), "buffer")], 1, 1024).tiles
    flat = torch.tensor([1.0] * 5 + [1e-9] * 5 + [1e-5, 0.123, 1e4])
    files = files_of(tiles, codec, flat)
    assert [len(each) for each in files] == [tile.file_bytes(codec) for tile in tiles]
    found = values_in(tiles, files)
    assert torch.allclose(found, flat, rtol=0.01, atol=0) and torch.equal(found[10:], flat[10:])


@pytest.mark.parametrize("body", [b"", b"TILE", b"TILEfp16" + bytes(512), b"TILEfp32" + bytes(512)])
def test_malformed_file_is_refused(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"can't begin with|bytes, not"):
        TileFile.read(body, layout_of([((5,), "usual")], 1, 256).tiles[0][0])
