"""The ledger: every token has exactly one fate, in whatever order the events arrive."""

from __future__ import annotations

from dataclasses import dataclass, field

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.core.ids import PseudoGradient, PseudoGradientId
from atoll.core.learner.ledger import FragmentLedger


def take(ledger: FragmentLedger, number: int, step: int) -> PseudoGradient:
    """Take a pseudo-gradient at this step. Every step has ten tokens."""
    return ledger.add(PseudoGradientId("a", 1, number), 0, 0, 1, step, 10 * step)


def test_pseudo_gradient_has_all_work_since_the_origin() -> None:
    ledger = FragmentLedger()
    pseudo_gradient = take(ledger, 1, 4)
    assert (
        pseudo_gradient.first_token,
        pseudo_gradient.end_token,
        pseudo_gradient.steps,
        pseudo_gradient.tokens,
    ) == (0, 40, 4, 40)
    assert (ledger.in_flight, ledger.open_tokens(70)) == (40, 30)


def test_only_work_after_a_merged_pseudo_gradient_is_open() -> None:
    ledger = FragmentLedger()
    pseudo_gradient = take(ledger, 1, 4)
    assert ledger.merge(1) == [pseudo_gradient]
    assert (ledger.merged, ledger.in_flight, ledger.open_tokens(70)) == (40, 0, 30)
    later = take(ledger, 2, 7)
    assert (later.first_token, later.steps) == (40, 3)


def test_work_of_a_dropped_pseudo_gradient_is_in_the_next_one() -> None:
    ledger = FragmentLedger()
    take(ledger, 1, 4)
    assert ledger.withdraw(1, "late") is not None
    assert (ledger.dropped, ledger.open_tokens(70)) == ({}, 70)
    assert take(ledger, 2, 7).tokens == 70


def test_pseudo_gradient_in_flight_can_still_be_merged_after_the_rest_was_given_up() -> None:
    ledger = FragmentLedger()
    take(ledger, 1, 4)
    ledger.overwrite(7, 70, "unmerged")
    assert (ledger.in_flight, ledger.dropped) == (40, {"unmerged": 30})
    ledger.merge(1)
    assert (ledger.merged, ledger.open_tokens(90)) == (40, 20)
    assert ledger.balance(90) == 0


def test_pseudo_gradient_in_flight_is_lost_if_dropped_after_the_rest_was_given_up() -> None:
    ledger = FragmentLedger()
    take(ledger, 1, 4)
    ledger.overwrite(7, 70, "unmerged")
    ledger.withdraw(1, "stale")
    assert ledger.dropped == {"unmerged": 30, "stale": 40}


def test_older_pseudo_gradient_within_a_merged_one_is_counted_once() -> None:
    ledger = FragmentLedger()
    take(ledger, 1, 4)
    take(ledger, 2, 7)
    settled = ledger.merge(2)
    assert [each.id.number for each in settled] == [1, 2]
    assert (ledger.merged, ledger.dropped, ledger.balance(80)) == (70, {}, 0)


def test_newer_pseudo_gradient_is_void_if_the_older_one_was_merged() -> None:
    ledger = FragmentLedger()
    take(ledger, 1, 4)
    take(ledger, 2, 7)
    settled = ledger.merge(1)
    assert [each.id.number for each in settled] == [1, 2]
    assert (ledger.merged, ledger.in_flight, ledger.open_tokens(70)) == (40, 0, 30)


def test_only_outstanding_pseudo_gradients_can_be_merged() -> None:
    ledger = FragmentLedger()
    take(ledger, 1, 4)
    ledger.withdraw(1, "late")
    with pytest.raises(AssertionError, match="outstanding"):
        ledger.merge(1)
    assert ledger.withdraw(1, "late") is None, "the second report changes nothing"


# ---------------------------------------------------------------- compared with a simple list


@dataclass
class Tokens:
    """A simple model of the ledger that stores the fate of every token."""

    fate: list[str] = field(default_factory=list)
    pseudo_gradients: dict[int, tuple[int, int]] = field(default_factory=dict)
    origin: int = 0

    def settle(self, first: int, end: int, fate: str) -> None:
        for token in range(first, end):
            if not self.fate[token]:
                self.fate[token] = fate

    def lost(self, code: str) -> None:
        """Give this fate to all tokens before the origin that have none and are in no
        pseudo-gradient.
        """
        for token in range(self.origin):
            held = any(first <= token < end for first, end in self.pseudo_gradients.values())
            if not self.fate[token] and not held:
                self.fate[token] = code

    def merge(self, number: int) -> None:
        first, end = self.pseudo_gradients[number]
        self.settle(first, end, "merged")
        if first >= self.origin:
            self.origin = end
        self.pseudo_gradients.clear()
        self.lost("replaced")

    def give_up(self) -> None:
        self.origin = len(self.fate)
        self.lost("unmerged")

    def count(self, fate: str) -> int:
        return self.fate.count(fate)


ACTIONS = st.lists(
    st.tuples(
        st.sampled_from(["step", "step", "cut", "cut", "merge", "drop", "give_up"]),
        st.integers(0, 3),
    ),
    max_size=40,
)


@pytest.mark.slow
@given(ACTIONS)
def test_ledger_agrees_with_a_list_of_all_tokens(
    actions: list[tuple[str, int]],
) -> None:
    ledger, tokens, number = FragmentLedger(), Tokens(), 0
    for action, choice in actions:
        open_pseudo_gradients = [each.id.number for each in ledger.outstanding]
        chosen = (
            open_pseudo_gradients[choice % len(open_pseudo_gradients)]
            if open_pseudo_gradients
            else 0
        )
        step = len(tokens.fate)
        if action == "step":
            tokens.fate.append("")
        elif action == "cut" and step > ledger.origin:
            number += 1
            ledger.add(PseudoGradientId("a", 1, number), 0, 0, 1, step, step)
            tokens.pseudo_gradients[number] = (tokens.origin, step)
        elif action == "merge" and chosen:
            ledger.merge(chosen)
            tokens.merge(chosen)
        elif action == "drop" and chosen:
            ledger.withdraw(chosen, "late")
            del tokens.pseudo_gradients[chosen]
            tokens.lost("late")
        elif action == "give_up":
            ledger.overwrite(step, step, "unmerged")
            tokens.give_up()
        compare(ledger, tokens)


def compare(ledger: FragmentLedger, tokens: Tokens) -> None:
    position = len(tokens.fate)
    assert ledger.balance(position) == 0
    assert ledger.merged == tokens.count("merged")
    for code in ("late", "replaced", "unmerged"):
        assert ledger.dropped.get(code, 0) == tokens.count(code)
    in_cuts = [
        token
        for token in range(position)
        if any(first <= token < end for first, end in tokens.pseudo_gradients.values())
    ]
    assert ledger.in_flight == len(in_cuts)
    assert ledger.open_tokens(position) == tokens.count("") - len(in_cuts)
