"""Simulated transfers: sizes, queues and counts."""

from __future__ import annotations

import pytest
import torch

from atoll.common.protocol.constants import KEPT_INCREMENTS
from atoll.simulator.network import Link
from atoll.simulator.wire import BodySizes, Lane, body_sizes
from atoll.tensors.layout import Layout

SIZES = BodySizes(up=(10, 20), down=(30, 60), full=(100, 200))


def test_bulk_takes_delay_and_bytes_over_rate() -> None:
    link = Link(0.1, bulk_s=0.5)
    assert Lane(1e6).carry(7.0, 2_000_000, link) == pytest.approx((2.6, 0.8e6))
    assert Lane(4e6).carry(7.0, 2_000_000, link) == pytest.approx((1.1, 2e6))
    assert Lane().carry(7.0, 10**12, Link(0.1)) == pytest.approx((0.1, 0.0)), "0 means no limit"


def test_a_body_waits_for_those_before_it_in_its_own_direction_only() -> None:
    lane = Lane(100.0)
    assert lane.send(0.0, 200) == pytest.approx(2.0)
    assert lane.send(1.0, 100) == pytest.approx(3.0)
    assert lane.send(9.0, 100) == pytest.approx(10.0)
    assert lane.num_bytes == 400


def test_late_learner_gets_increments_unless_a_full_copy_is_smaller() -> None:
    assert SIZES.upload_bytes(1) == 20
    assert SIZES.download_bytes(0, -1, 5) == 100, "who holds nothing gets all"
    assert SIZES.download_bytes(0, 4, 5) == 30
    assert SIZES.download_bytes(0, 2, 5) == 90
    assert SIZES.download_bytes(0, 1, 5) == 100, "four increments are more than a copy"
    tiny = BodySizes(down=(1,), full=(100,))
    assert tiny.download_bytes(0, 0, KEPT_INCREMENTS + 1) == 100, (
        "increments that are no longer kept"
    )
    assert BodySizes().download_bytes(0, -1, 5) == 0, "sizes that nobody told weigh nothing"
    exact = BodySizes(down=(100,), full=(100,))
    assert exact.download_bytes(0, 3, 5) == 200, "a merger doesn't add up two increments"


def test_sizes_are_those_of_the_tiles_and_version_0_has_the_dtype_of_the_model() -> None:
    fragments = Layout.from_module(torch.nn.Linear(30, 10), 1).fragments
    sizes = body_sizes(fragments, "int4", "int8", initial="bf16")
    padded = 512 + 256  # the weight's 300 values, and the 10 of the bias
    assert sizes.upload_bytes(0) == 8 + padded // 128 * 68
    assert sizes.download_bytes(0, -1, 0) == 8 + 2 * padded
    assert sizes.download_bytes(0, -1, 1) == 8 + 4 * padded
