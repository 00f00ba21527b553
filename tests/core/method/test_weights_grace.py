"""How pseudo-gradients are weighted and scaled, and how long grace and overlap are."""

from __future__ import annotations

from typing import Any

import pytest

from atoll.core.arithmetic import median, smooth
from atoll.core.effects import MergeTerm
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.method.quorum import Round
from atoll.core.method.timing import new_round
from atoll.core.method.weights import term_of, with_room_left
from atoll.core.settings import ProtocolSettings
from pair import HandSyncer


def part(tokens: int, steps: int, **settings: Any) -> MergeTerm:
    pseudo_gradient = PseudoGradient(PseudoGradientId("a", 1, 1), 0, 5, 0, tokens, steps, 1, steps)
    return term_of(pseudo_gradient, 5, ProtocolSettings(M=2, P=1, H=8, **settings))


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


def timed(*arrivals_s: float, **settings: Any) -> Round:
    """A new round of sites with steps of a second, whose answers take this long to arrive."""
    settings = {"H": 24, "tau": "auto", **settings}
    syncer = HandSyncer(*"abcd"[: len(arrivals_s)], **settings)
    syncer.steps(1)
    state = syncer.core.state
    state.merge_s, state.quorum_wait_s = 1.5, 2.0
    for member, arrive_s in zip(state.roster.live(), arrivals_s, strict=True):
        member.call_to_arrival_s = arrive_s
    return new_round(state, syncer.settings, 1)


def test_grace_is_a_share_of_the_remaining_overlap() -> None:
    assert timed(2, 2, tau=6, gamma=0.5).grace_s == 1.25
    assert timed(2, 2, tau=2).grace_s == 0.0, "never below zero"
    assert timed(2, 2, tau=6, gamma=0.5).longest_grace_s == 3.0


def test_automatic_tau_covers_all_who_keep_up_but_is_at_most_half_of_h() -> None:
    assert timed(2, 2, 4).steps_to_install == 6
    assert timed(2, 2, 20).steps_to_install == 4
    assert timed(2, 11).steps_to_install == timed(60).steps_to_install == 12
    assert timed(0).steps_to_install == 2, "before anything is measured"
    assert timed(9, H=1).steps_to_install == 1


def test_average_starts_with_the_first_value_and_changes_slowly() -> None:
    assert smooth(0.0, 10.0) == 10.0
    assert smooth(10.0, 20.0) == 12.0


def test_median_of_two_values_is_the_lower_one() -> None:
    assert median([]) == 0.0
    assert median([3.0, 1.0]) == 1.0
    assert median([1.0, 9.0, 2.0]) == 2.0
