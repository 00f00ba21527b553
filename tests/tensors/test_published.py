"""Published versions: all learners get the same bytes, with every codec and in every way."""

from __future__ import annotations

import hashlib
import struct
from dataclasses import replace

import pytest
import torch
from torch import Tensor

from atoll.tensors.codecs import decode, encode
from atoll.tensors.published import (
    Chain,
    DigestMismatchError,
    Published,
    apply_update,
    digest_of,
    first_version,
    next_version,
)
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.settings import CODECS, Codec
from atoll.wire.protocol import KEPT_INCREMENTS

NUMEL = 5_001


def thetas(num: int) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    values = [torch.randn(NUMEL, generator=generator)]
    while len(values) < num:
        values.append(values[-1] + 1e-3 * torch.randn(NUMEL, generator=generator))
    return values


def chain_of(codec: Codec, num_versions: int) -> tuple[Chain, list[Published]]:
    path = thetas(num_versions + 1)
    chain = Chain(first_version(path[0]))
    history = [chain.published]
    for theta in path[1:]:
        chain.append(*next_version(chain.published, theta, codec))
        history.append(chain.published)
    return chain, history


def assert_same_bytes(mine: Published, theirs: Published) -> None:
    assert mine.version == theirs.version and mine.digest == theirs.digest
    assert torch.equal(mine.values.view(torch.int32), theirs.values.view(torch.int32))


@pytest.mark.parametrize("codec", CODECS)
def test_every_holder_has_the_same_bytes(codec: Codec) -> None:
    """Learners that get every version, skip some, or start from nothing."""
    path = thetas(13)
    chain = Chain(first_version(path[0]))
    history = [chain.published]
    each = chain.published
    for theta in path[1:]:
        chain.append(*next_version(chain.published, theta, codec))
        each = apply_update(each, chain.update_from(each.version), codec, NUMEL)
        assert_same_bytes(each, chain.published)
        history.append(each)
    for since in [*range(13), None]:
        base = None if since is None else history[since]
        assert_same_bytes(
            apply_update(base, chain.update_from(since), codec, NUMEL), chain.published
        )


@pytest.mark.parametrize("codec", CODECS)
def test_coding_errors_do_not_add_up(codec: Codec) -> None:
    chain, _ = chain_of(codec, 12)
    error = (chain.published.values - thetas(13)[-1]).abs().max()
    assert float(error) < 2e-3


def test_step_rounds_after_the_product_and_after_the_sum() -> None:
    """Compared with float32 arithmetic on single values, with rounding after each operation."""
    base, theta = thetas(2)
    published, payload = next_version(first_version(base), theta, "int8")
    num_blocks = -(-NUMEL // 256)
    scales = payload[: 4 * num_blocks].view(torch.float32).double()
    codes = payload[4 * num_blocks :].view(torch.int8).double()
    for index in range(0, NUMEL, 7):
        product = (codes[index] * scales[index // 256]).float()
        total = (product.double() + base[index].double()).float()
        assert published.values[index] == total


def test_digest_is_sha256_of_little_endian_fp32() -> None:
    values = [1.5, -2.25, 0.0]
    expected = hashlib.sha256(struct.pack("<3f", *values)).hexdigest()
    assert digest_of(torch.tensor(values)) == expected


def test_update_is_the_smaller_of_increments_and_full_copy() -> None:
    chain, _ = chain_of("bf16", 12)
    assert chain.update_from(12).body == ()
    assert (chain.update_from(11).form, len(chain.update_from(11).body)) == ("increments", 1)
    assert chain.update_from(10).form == "full"  # two of two bytes are no fewer than four
    chain, _ = chain_of("int4", 12)
    assert (chain.update_from(12 - 7).form, len(chain.update_from(12 - 7).body)) == (
        "increments",
        7,
    )
    assert chain.update_from(12 - KEPT_INCREMENTS - 1).form == "full"
    assert chain.update_from(None).form == "full"


@pytest.mark.parametrize("version", [-1, 13])
def test_unknown_versions_are_refused(version: int) -> None:
    chain, _ = chain_of("int8", 12)
    with pytest.raises(ValueError, match="never published"):
        chain.update_from(version)


def test_a_wrong_base_or_a_flipped_bit_is_a_digest_mismatch() -> None:
    chain, history = chain_of("int8", 3)
    update = chain.update_from(1)
    wrong = history[1].values.clone()
    wrong[17] += 1e-3
    with pytest.raises(DigestMismatchError, match="should have digest"):
        apply_update(replace(history[1], values=wrong), update, "int8", NUMEL)
    flipped = bytearray(update.body[0])
    flipped[-200] ^= 1 << 6
    spoiled = replace(update, body=(memoryview(flipped), update.body[1]))
    with pytest.raises(DigestMismatchError):
        apply_update(history[1], spoiled, "int8", NUMEL)
    older = replace(chain.update_from(None), body=(byte_view(history[2].values),))
    with pytest.raises(DigestMismatchError):
        apply_update(None, older, "int8", NUMEL)
    another = replace(history[2], version=3)
    with pytest.raises(DigestMismatchError):
        apply_update(another, chain.update_from(3), "int8", NUMEL)


def test_update_does_not_change_the_base() -> None:
    chain, history = chain_of("int4", 2)
    before = history[0].values.clone()
    assert chain.update_from(0).form == "increments"
    apply_update(history[0], chain.update_from(0), "int4", NUMEL)
    assert torch.equal(history[0].values, before)
    assert digest_of(history[1].values) == history[1].digest


def test_a_step_that_is_not_finite_is_refused() -> None:
    base = first_version(torch.zeros(4))
    with pytest.raises(ValueError, match="infinite"):
        next_version(base, torch.tensor([1.0, float("inf"), 0.0, 0.0]), "int8")
    assert torch.equal(decode("fp32", encode("fp32", base.values), 4), base.values)
