"""When a round closes: if all sites have answered, after its grace, or at its deadline."""

from __future__ import annotations

import pytest

from atoll.core.events import NEVER
from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.method.quorum import Round


def opened(*expected: tuple[str, int]) -> Round:
    """A round called at 0 s, with a grace of 2 s, at most 4 s, and a deadline after 10 s."""
    new = Round(1, 0.0, 10.0, 2.0, 4.0)
    new.expected = dict(expected)
    new.wait_for({name for name, _ in expected})
    return new


def arrive(round: Round, name: str) -> None:
    round.arrive(name, PseudoGradient(PseudoGradientId(name, 1, 1), 0, 0, 0, 1, 1, 1, 1))


def verdict(round: Round, now_s: float, K: int = 1, share: float = 0.5) -> tuple[str, float]:
    """Why the round is open or over, and when it will be over."""
    round.update_quorum(K, share, now_s)
    return round.why(now_s).code, max(round.closes_at_s(), now_s)


def test_round_closes_at_once_when_all_pseudo_gradients_have_arrived() -> None:
    made = opened(("a", 100), ("b", 100))
    arrive(made, "a")
    arrive(made, "b")
    assert verdict(made, 0.5) == ("all_in", 0.5)


def test_grace_starts_when_the_quorum_is_reached() -> None:
    made = opened(("a", 100), ("b", 100))
    arrive(made, "a")
    assert verdict(made, 1.0) == ("grace", 3.0)
    assert verdict(made, 2.9) == ("grace", 3.0)
    assert verdict(made, 3.0) == ("grace_over", 3.0)


def test_quorum_with_too_few_tokens_waits_for_the_longest_grace() -> None:
    made = opened(("a", 10), ("b", 100))
    arrive(made, "a")
    assert verdict(made, 1.0) == ("share", 5.0)
    assert verdict(made, 4.9)[0] == "share"
    assert verdict(made, 5.0) == ("thin", 5.0)


def test_round_without_a_quorum_is_abandoned_at_its_deadline() -> None:
    made = opened(("a", 100), ("b", 100), ("c", 1))
    arrive(made, "a")
    assert verdict(made, 9.9, K=2) == ("below_quorum", 10.0)
    assert verdict(made, 10.0, K=2) == ("abandoned", 10.0)


def test_deadline_ends_the_grace() -> None:
    made = opened(("a", 100), ("b", 100))
    arrive(made, "a")
    assert verdict(made, 9.5) == ("grace", 10.0)
    assert verdict(made, 10.0)[0] == "grace_over"


def test_grace_ends_early_if_the_last_missing_learner_disconnects() -> None:
    made = opened(("a", 100), ("b", 100))
    arrive(made, "a")
    assert verdict(made, 1.0)[0] == "grace"
    made.wait_for({"a"})
    assert verdict(made, 1.1) == ("all_in", 1.1)


def test_tokens_of_a_disconnected_learner_do_not_count_for_the_share() -> None:
    made = opened(("a", 100), ("b", 500), ("c", 50))
    arrive(made, "a")
    assert verdict(made, 1.0)[0] == "share"
    made.wait_for({"a", "c"})
    assert verdict(made, 1.5) == ("grace", 3.5)


def test_unexpected_pseudo_gradient_counts() -> None:
    made = opened(("a", 100), ("b", 100))
    made.wait_for({"a"})
    arrive(made, "b")
    assert (set(made.missing), made.arrived_tokens, made.expected_tokens) == ({"a"}, 100, 200)


def test_lost_quorum_resets_the_grace() -> None:
    made = opened(("a", 100), ("b", 100), ("c", 100))
    arrive(made, "a")
    arrive(made, "b")
    assert verdict(made, 1.0, K=2) == ("grace", 3.0)
    del made.arrived["a"], made.expected["a"]
    assert verdict(made, 1.5, K=2)[0] == "below_quorum"
    assert (made.min_answers_s, made.quorum_s) == (NEVER, NEVER)


def test_uncalled_or_repeated_pseudo_gradient_is_a_programming_error() -> None:
    made = opened(("a", 100))
    arrive(made, "a")
    for name in ("a", "b"):
        with pytest.raises(AssertionError, match="uncalled"):
            arrive(made, name)
