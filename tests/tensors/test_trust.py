"""What a lying learner can do to a merge. Honest work must stay unchanged."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.tensors import Layout, TensorSpec
from atoll.tensors.codecs import encode
from atoll.tensors.settings import OuterSettings
from atoll.tensors.trust import Displacement, Strengths, believed

FRAGMENTS = Layout.from_specs([TensorSpec("t", (256, 64), "matrix")], 4).fragments
KNOWN = (torch.ones(4096), torch.zeros(4096))
OUTER = OuterSettings()


def work(number: int, strength: float = 1.0, agreement: float = 0.5) -> Tensor:
    """A difference whose direction partly agrees with those of the others."""
    dice = torch.Generator().manual_seed(1)
    common = torch.randn(4096, generator=dice)
    own = torch.randn(4096, generator=dice.manual_seed(100 + number))
    return strength * (agreement * common + (1 - agreement**2) ** 0.5 * own) / 64


def given_by(**displacements: Tensor) -> list[Displacement]:
    return [Displacement(n, "fp32", encode("fp32", v), 1.0) for n, v in displacements.items()]


def honest(num: int) -> dict[str, Tensor]:
    return {f"site-{number}": work(number) for number in range(num)}


def judged(
    made: list[Displacement], fragment: int = 0, lately: Strengths | None = None
) -> tuple[list[Displacement], tuple[str, ...]]:
    return believed(FRAGMENTS[fragment], KNOWN, made, OUTER, lately or Strengths())


@settings(max_examples=30, deadline=None)
@given(st.integers(2, 12), st.floats(0.3, 0.9))
def test_honest_work_is_merged_unchanged(num: int, agreement: float) -> None:
    made = given_by(**{f"site-{n}": work(n, 1 + n / 10, agreement) for n in range(num)})
    assert judged(made) == (made, ())


def test_sites_with_unlike_data_are_all_merged() -> None:
    """For example, a site with only cats and one with only dogs."""
    ones = {"cats": work(0, 1.0, 0.0), "dogs": work(1, 1.0, 0.0), "cows": work(2, 1.0, 0.0)}
    made = given_by(**{**ones, "dogs": ones["dogs"] - 0.3 * ones["cats"]})
    kept, strays = judged(made)
    assert not strays and [each.scale > 0.9 for each in kept] == [True] * 3


def test_site_that_learns_nothing_does_not_slow_down_the_others() -> None:
    made = given_by(site=work(0), idle=work(1, strength=0.001))
    assert judged(made) == (made[:1], ())
    idle = given_by(a=torch.zeros(4096), b=torch.zeros(4096))
    assert judged(idle) == (idle, ())


def test_strong_work_does_not_make_that_of_the_others_look_idle() -> None:
    made = given_by(**honest(4), liar=work(9, strength=300.0, agreement=0.0))
    kept, _ = believed(FRAGMENTS[0], (1e4 * KNOWN[0], KNOWN[1]), made, OUTER, Strengths())
    assert kept[:4] == made[:4]


def test_faster_learner_keeps_its_full_influence() -> None:
    made = given_by(**honest(4), fast=work(9, strength=6.0, agreement=0.7))
    assert judged(made) == (made, ())


@pytest.mark.parametrize("strength", [-1.0, -5.0, -9.0])
def test_opposite_of_honest_work_is_left_out(strength: float) -> None:
    made = given_by(**honest(4), liar=work(9, strength))
    kept, strays = judged(made)
    assert strays == ("liar",) and kept == made[:4]


def test_site_with_its_own_alphabet_may_change_those_embeddings() -> None:
    """It changes the rest of the model less than the others do."""
    lately = Strengths()
    for fragment in range(1, 4):
        kept, _ = judged(given_by(**honest(4), greek=work(9, 0.5)), fragment, lately)
        assert kept[4].scale == 1.0
    letters = given_by(**honest(4), greek=work(9, strength=1.7, agreement=0.0))
    assert judged(letters, 0, lately) == (letters, ())
    assert judged(letters)[0][4].scale < 0.7, "nothing is known yet of other fragments"


def test_noise_in_all_fragments_is_limited_in_all() -> None:
    lately = Strengths()
    for round_ in range(8):
        made = given_by(**honest(4), liar=work(9, strength=9.0, agreement=0.0))
        kept, _ = judged(made, round_ % 4, lately)
        assert 0.1 < kept[4].scale < 0.25


def test_noise_counts_no_more_than_honest_work() -> None:
    made = given_by(**honest(4), liar=work(9, strength=9.0, agreement=0.0))
    kept, strays = judged(made)
    assert not strays and kept[:4] == made[:4]
    assert 0.1 < kept[4].scale < 0.25


def test_learner_that_claims_many_tokens_needs_matching_work() -> None:
    made = given_by(**honest(4), large=work(9, agreement=0.9), liar=torch.zeros(4096))
    made[4:] = [replace(each, weight=3600.0) for each in made[4:]]
    kept, strays = judged(made)
    assert (kept, strays) == (made[:5], ("liar",))


def test_with_two_learners_neither_is_left_out() -> None:
    made = given_by(a=work(1), b=-work(2))
    assert judged(made) == (made, ())


@pytest.mark.parametrize(("num_honest", "strength"), [(7, 8.0), (1, 8.0), (1, 500.0)])
def test_guest_that_agrees_on_purpose_is_limited(num_honest: int, strength: float) -> None:
    """It also claims many rounds, which would excuse any strength."""
    *others, liar = given_by(**honest(num_honest), liar=work(99, strength, agreement=0.8))
    liar = replace(liar, rounds=1000.0)
    assert judged([*others, liar])[0][-1].scale == 1.0
    *kept, guest = judged([*others, replace(liar, is_guest=True)])[0]
    assert kept == others and guest.scale * strength < 1.7


def test_guest_that_is_merged_alone_cannot_escalate() -> None:
    lately = Strengths()
    judged(given_by(**honest(3)), lately=lately)
    for strength in [*(1.05**merge for merge in range(100)), 1e16]:
        (alone,) = given_by(x=work(0, strength))
        (kept,), _ = judged([replace(alone, is_guest=True, is_backed=False)], lately=lately)
        assert kept.scale * strength < 1.6
    assert kept.scale == 0


def test_work_whose_strength_overflows_is_left_out_even_as_the_majority() -> None:
    huge = torch.full((4096,), 1e30)
    made = given_by(a=work(0), x=huge, y=huge, z=huge)
    assert judged(made) == (made[:1], ("x", "y", "z"))


def test_guest_cannot_hide_its_strength_in_the_codec() -> None:
    """The scales of int4 only show the largest value of a block, and here all are that large."""
    plain = work(0)
    dense = work(1).sign() * plain.abs().max()
    made = [
        Displacement(n, "int4", encode("int4", v), 1.0, is_guest=n == "x")
        for n, v in (("a", plain), ("x", dense))
    ]
    assert judged(made)[0][1].scale * dense.norm() < 1.6 * plain.norm()


@pytest.mark.parametrize("is_guest", [True, False])
def test_guest_that_never_agrees_is_left_out_until_it_does(is_guest: bool) -> None:
    lately = Strengths()

    def is_left_out(agreement: float) -> bool:
        *others, x = given_by(**honest(4), x=work(99, agreement=agreement))
        return judged([*others, replace(x, is_guest=is_guest)], lately=lately)[1] == ("x",)

    assert [is_left_out(0.0) for _ in range(8)] == [is_guest] * 8
    assert not [is_left_out(0.5) for _ in range(4)][-1]


def test_guest_that_sends_zeros_is_reported() -> None:
    *others, idle = given_by(**honest(3), x=0 * work(9))
    assert judged([*others, idle]) == (others, ())
    assert judged([*others, replace(idle, is_guest=True)]) == (others, ("x",))


@pytest.mark.parametrize("against", [0.3, 0.6, 0.7, 1.0])
def test_guest_cannot_undo_the_work_of_the_only_trusted_learner(against: float) -> None:
    own = work(1, agreement=1.0)
    lie = work(2, 1.4, agreement=-against)
    trusted, guest = given_by(a=own, x=lie)
    kept, strays = judged([trusted, replace(guest, is_guest=True)])
    scale = kept[1].scale if len(kept) > 1 else 0.0
    assert float((own + scale * lie) @ own) > 0.49 * float(own @ own)
    assert (scale == 1.0, strays) == (against == 0.3, ("x",) * (against == 1.0))
