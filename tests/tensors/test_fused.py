"""numba's kernels give the same bits as torch's."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from atoll.tensors import kernels
from atoll.tensors.kernels import Kernels, Rates
from atoll.tensors.settings import CODECS, Codec, OuterSettings
from atoll.tensors.tile_files import TileFile
from atoll.tensors.tiles import ALIGN

pytestmark = pytest.mark.slow  # the first run compiles them
SCALES = torch.tensor([1.0, 0.0, 1e-44, 1e-39, 3e-38, 1e-36, 1e-5, 1e28, 1.0])
SIZE = len(SCALES) * ALIGN
RATES = Rates.of(OuterSettings(0.7, 0.9))


@pytest.fixture(scope="module")
def both() -> tuple[Kernels, Kernels]:
    from atoll.tensors import fused

    return kernels, fused


def values(seed: int) -> Tensor:
    """Blocks of zeros, and of subnormal, usual and huge values."""
    normal = torch.randn(len(SCALES), ALIGN, generator=torch.Generator().manual_seed(seed))
    return (normal * SCALES.unsqueeze(-1)).view(-1)


@pytest.mark.parametrize("downlink", CODECS)
@pytest.mark.parametrize("uplink", CODECS)
def test_steps_and_sums_have_the_same_bits(
    both: tuple[Kernels, Kernels], uplink: Codec, downlink: Codec
) -> None:
    found = []
    for use in both:
        momentum, total, results = torch.zeros(SIZE, dtype=torch.bfloat16), values(99)[ALIGN:], []
        for num_terms in (1, 3, 0, 2):
            terms = [(TileFile.of(uplink, values(num_terms + n)), 0.37) for n in range(num_terms)]
            out = TileFile.empty(downlink, SIZE)
            for span in (range(ALIGN), range(ALIGN, SIZE)):
                use.step_(momentum, terms, RATES, out, span)
            use.add_(total, [(out, 1.0), *terms], ALIGN)
            results += [out.raw, momentum.clone(), total.clone()]
            results += [use.code_squares(out)] if downlink.startswith("int") else []
        found.append([each.view(torch.uint8) for each in results])
    assert all(map(torch.equal, *found))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("codec", CODECS)
def test_cuts_and_installs_have_the_same_bits(
    both: tuple[Kernels, Kernels], codec: Codec, dtype: torch.dtype
) -> None:
    published, step = values(1)[ALIGN:], TileFile.of(codec, 0.1 * values(2))
    model, found = (published + 0.1 * values(3)[ALIGN:]).to(dtype), []
    for use in both:
        cut = TileFile.of(codec, torch.zeros(SIZE))
        use.cut_(model, published, cut, ALIGN)
        results = [cut.raw]
        for subtracted in (published, None):
            results.append(torch.empty_like(model))
            use.install_(results[-1], published, [(step, 1.0), (cut, -0.37)], ALIGN, subtracted)
        found.append([each.view(torch.uint8) for each in results])
    assert all(map(torch.equal, *found))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("codec", CODECS)
def test_nan_of_a_gpu_shows_in_a_cut(
    both: tuple[Kernels, Kernels], codec: Codec, dtype: torch.dtype
) -> None:
    """CUDA sets all bits but the sign. Careless rounding turns that into zero."""
    model = torch.zeros(SIZE, dtype=dtype)
    bits = model.view(torch.int32 if dtype == torch.float32 else torch.int16)
    bits[300] = torch.iinfo(bits.dtype).max
    for use in both:
        use.cut_(model, torch.ones(SIZE), cut := TileFile.empty(codec, SIZE), 0)
        assert not cut.is_finite()


@pytest.mark.parametrize("codec", ["int2", "int4", "int8"])
def test_codes_that_encode_never_writes_are_read_alike(
    both: tuple[Kernels, Kernels], codec: Codec
) -> None:
    file = TileFile.of(codec, torch.ones(SIZE))
    codes = file.arrays[1].view(torch.uint8).view(-1)
    codes.copy_(torch.arange(len(codes)) % 256)
    sums = [torch.zeros(SIZE) for _ in both]
    for use, out in zip(both, sums, strict=True):
        use.add_(out, [(file, 1.0)])
    assert torch.equal(*sums) and torch.equal(*(use.code_squares(file) for use in both))


@pytest.mark.parametrize("downlink", CODECS)
@pytest.mark.parametrize("factors", [(1e20,), (1e20, -1e20), (float("nan"),)])
def test_overflow_and_nan_show_in_the_increment(
    both: tuple[Kernels, Kernels], downlink: Codec, factors: tuple[float, ...]
) -> None:
    work = torch.ones(SIZE)
    work[300] = 1e30
    for use in both:
        out, momentum = TileFile.empty(downlink, SIZE), torch.zeros(SIZE, dtype=torch.bfloat16)
        use.step_(
            momentum, [(TileFile.of("fp32", work), e) for e in factors], RATES, out, range(SIZE)
        )
        assert not out.is_finite()
