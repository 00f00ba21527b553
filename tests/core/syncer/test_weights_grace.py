"""How contributions are weighted and scaled, and how long grace and overlap are."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.core.arithmetic import median, smooth
from atoll.core.effects import Contribution
from atoll.core.ids import Cut, CutId
from atoll.core.settings import ProtocolSettings
from atoll.core.syncer.contributions import contribution_of, with_room_left
from atoll.core.syncer.quorum import fewest_steps, grace_s


def part(tokens: int, steps: int, **settings: Any) -> Contribution:
    cut = Cut(CutId("a", 1, 1), 0, 5, 0, tokens, steps, 1, steps)
    return contribution_of(cut, 5, ProtocolSettings(M=2, P=1, H=8, **settings))


def test_weight_is_tokens_times_tokens_per_step() -> None:
    assert part(800, 8).weight == 800 * 100
    assert part(800, 4).weight == 800 * 200, "the same tokens in fewer, larger batches weigh more"


@pytest.mark.parametrize(("unmerged", "scale"), [("drop", 0.5), ("carry", 1.0)])
def test_long_work_weighs_as_much_as_h_steps(unmerged: str, scale: float) -> None:
    long = part(1600, 16, unmerged=unmerged)
    assert long.scale == scale, "others don't make up for dropped work"
    assert long.weight == part(800, 8).weight
    assert part(800, 8).scale == part(100, 1).scale == 1.0, "short work isn't scaled up"


@pytest.mark.parametrize(("steps", "scale"), [(48, 1.0), (96, 0.5), (10_000, 0.25)])
def test_work_of_many_rounds_is_scaled_down(steps: int, scale: float) -> None:
    assert part(100 * steps, steps).scale == scale


def test_merge_is_scaled_by_its_share_of_the_weight() -> None:
    parts = [part(800, 8), part(400, 8)]
    inside = parts[0].weight + parts[1].weight
    assert [each.scale for each in with_room_left(parts, 0.0)] == [1.0, 1.0]
    halved = with_room_left(parts, inside)
    assert [each.scale for each in halved] == [0.5, 0.5]
    assert [each.weight for each in halved] == [each.weight for each in parts]


def test_grace_is_a_share_of_the_remaining_overlap() -> None:
    s = ProtocolSettings(gamma=0.5)
    assert grace_s(s, tau=3, step_s=2.0, spent_s=1.0) == 2.5
    assert grace_s(s, tau=1, step_s=1.0, spent_s=5.0) == 0.0, "never below zero"
    assert grace_s(s, tau=3, step_s=2.0, spent_s=0.0) == 3.0


def test_automatic_tau_covers_the_transfer_but_is_at_most_half_of_h() -> None:
    s = ProtocolSettings(H=24)
    fewest = [
        fewest_steps(1.0, need_s, s.tau_limit_steps(0)) for need_s in (0.2, 1.0, 1.1, 5.9, 60.0)
    ]
    assert fewest == [1, 1, 2, 6, 12]
    assert fewest_steps(0.0, 1.0, s.tau_limit_steps(0)) == 2, "before any pace is known"
    assert fewest_steps(1.0, 9.0, ProtocolSettings(P=1, H=1).tau_limit_steps(0)) == 1


def test_average_starts_with_the_first_value_and_changes_slowly() -> None:
    assert smooth(0.0, 10.0) == 10.0
    assert smooth(10.0, 20.0) == 12.0


def test_median_of_two_values_is_the_lower_one() -> None:
    assert median([]) == 0.0
    assert median([3.0, 1.0]) == 1.0
    assert median([1.0, 9.0, 2.0]) == 2.0
