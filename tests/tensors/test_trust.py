"""What a lying learner can do to a merge. Honest work must stay unchanged."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from atoll.tensors.codecs import decode, encode
from atoll.tensors.settings import OuterSettings
from atoll.tensors.trust import judge
from atoll.tensors.trust_records import Claim, Sums, Verdict, WorkHistory

NUMEL = 4096


def work(number: int, strength: float = 1.0, agreement: float = 0.5) -> Tensor:
    """A difference whose direction partly agrees with those of the others."""
    dice = torch.Generator().manual_seed(1)
    common = torch.randn(4096, generator=dice)
    own = torch.randn(4096, generator=dice.manual_seed(100 + number))
    return strength * (agreement * common + (1 - agreement**2) ** 0.5 * own) / 64


def measured(vectors: list[Tensor], parameter_squares: float = NUMEL) -> Sums:
    values = torch.stack(vectors)
    products = values @ values.T
    rows = tuple(map(tuple, products.tolist()))
    peaks = tuple(values.abs().amax(1).tolist())
    return Sums(tuple(products.diagonal().tolist()), rows, peaks, parameter_squares, 0.0)


def honest(num: int) -> dict[str, Tensor]:
    return {f"site-{number}": work(number) for number in range(num)}


def judged(
    works: dict[str, Tensor],
    *special: Claim,
    fragment: int = 0,
    history: WorkHistory | None = None,
    parameter_squares: float = NUMEL,
) -> Verdict:
    """Learners without a `special` claim are trusted, and have the weight 1."""
    by_name = {each.name: each for each in special}
    claims = [by_name.get(name, Claim(name, 1.0)) for name in works]
    sums = measured(list(works.values()), parameter_squares)
    return judge(fragment, NUMEL, claims, sums, history or WorkHistory(), OuterSettings())


def mean_of(num: int, *outliers: str, num_left_out: int = 0) -> Verdict:
    shares = (1 / num,) * num + (0.0,) * (num_left_out or len(outliers))
    return Verdict(shares, shares, outliers)


def guests(works: dict[str, Tensor], num_trusted: int) -> list[Claim]:
    """Together they have a fifth of the weight, and claim many rounds to excuse any strength."""
    return [Claim(name, num_trusted / 4 / len(works), 1.0, 1000.0, True) for name in works]


def merged(works: dict[str, Tensor], verdict: Verdict) -> Tensor:
    pairs = zip(verdict.parameters, works.values(), strict=True)
    return sum((share * each for share, each in pairs if share), torch.zeros(NUMEL))


@settings(max_examples=30, deadline=None)
@given(st.integers(2, 12), st.floats(0.3, 0.9))
def test_honest_work_is_merged_unchanged(num: int, agreement: float) -> None:
    assert judged({f"site-{n}": work(n, 1 + n / 10, agreement) for n in range(num)}) == mean_of(num)


def test_sites_with_non_iid_data_are_all_merged() -> None:
    """For example, a site with only cats and one with only dogs."""
    ones = {"cats": work(0, 1.0, 0.0), "dogs": work(1, 1.0, 0.0), "cows": work(2, 1.0, 0.0)}
    verdict = judged({**ones, "dogs": ones["dogs"] - 0.3 * ones["cats"]})
    assert not verdict.outliers and min(verdict.parameters) > 0.3


def test_site_with_a_share_may_oppose_the_others_and_is_not_scaled_down_twice() -> None:
    works = honest(3) | {"other": -work(3), "fast": work(4, 4.0, 0.0)}
    claims = [Claim(name, 1.0, 1 / 6 if name == "fast" else 1.0, has_share=True) for name in works]
    verdict = judged(works, *claims)
    assert verdict.parameters == pytest.approx((0.2, 0.2, 0.2, 0.2, 0.2 / 6), rel=0.05)
    slow = judged(honest(2), Claim("site-1", 1.0, 2.0, has_share=True))
    assert slow.parameters == pytest.approx((0.5, 1.0))
    assert dict(verdict.cosines)["other"] < -0.2 < 0 < dict(verdict.cosines)["site-0"]


def test_site_that_learns_nothing_does_not_slow_down_the_others() -> None:
    assert judged({"site": work(0), "idle": work(1, 0.001)}) == mean_of(1, num_left_out=1)
    assert judged({"a": torch.zeros(NUMEL), "b": torch.zeros(NUMEL)}) == mean_of(2)


def test_strong_work_does_not_make_that_of_the_others_look_idle() -> None:
    works = {**honest(4), "liar": work(9, strength=300.0, agreement=0.0)}
    assert judged(works, parameter_squares=1e8 * NUMEL).parameters[:4] == (0.2,) * 4


def test_faster_learner_keeps_its_full_influence() -> None:
    assert judged({**honest(4), "fast": work(9, strength=6.0, agreement=0.7)}) == mean_of(5)


@pytest.mark.parametrize("strength", [-1.0, -5.0, -9.0])
def test_opposite_of_honest_work_is_left_out(strength: float) -> None:
    assert judged({**honest(4), "liar": work(9, strength)}) == mean_of(4, "liar")


def test_site_with_its_own_alphabet_may_change_those_embeddings() -> None:
    """It changes the rest of the model less than the others do."""
    history = WorkHistory()
    for fragment in range(1, 4):
        works = {**honest(4), "greek": work(9, 0.5)}
        assert judged(works, fragment=fragment, history=history).parameters[4] == 0.2
    letters = {**honest(4), "greek": work(9, strength=1.7, agreement=0.0)}
    assert judged(letters, history=history) == mean_of(5)
    assert judged(letters).parameters[4] < 0.14, "nothing is known yet of other fragments"


def test_noise_counts_no_more_than_honest_work_in_any_fragment() -> None:
    history = WorkHistory()
    for round_ in range(8):
        works = {**honest(4), "liar": work(9, strength=9.0, agreement=0.0)}
        verdict = judged(works, fragment=round_ % 4, history=history)
        assert not verdict.outliers and verdict.parameters[:4] == (0.2,) * 4
        assert 0.02 < verdict.parameters[4] < 0.05


def test_learner_that_claims_many_tokens_needs_matching_work() -> None:
    works = {**honest(4), "large": work(9, agreement=0.9), "liar": torch.zeros(NUMEL)}
    verdict = judged(works, Claim("large", 3596.0), Claim("liar", 3596.0))
    assert verdict.parameters[4:] == (3596 / 3600, 0.0) and verdict.outliers == ("liar",)


def test_with_two_learners_neither_is_left_out() -> None:
    assert judged({"a": work(1), "b": -work(2)}) == mean_of(2)


def test_work_whose_strength_overflows_is_left_out_even_as_the_majority() -> None:
    huge = torch.full((NUMEL,), 1e30)
    assert judged({"a": work(0), "x": huge, "y": huge, "z": huge}) == mean_of(1, "x", "y", "z")


# ---------------------------------------------------------------- guests


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(
    st.sampled_from([1, 2, 6]),
    st.integers(1, 20),
    st.sampled_from([0.0, 1e-3, 0.5, 1.0, 3.0, 1e6, 1e30]),
    st.floats(-1.0, 1.0),
)
def test_guests_that_act_together_get_only_their_share(
    num_trusted: int, num_guests: int, strength: float, agreement: float
) -> None:
    ours = honest(num_trusted)
    theirs = {f"x{number}": work(99, strength, agreement) for number in range(num_guests)}
    alone, verdict = judged(ours), judged(ours | theirs, *guests(theirs, num_trusted))
    assert not {*verdict.outliers} & {*ours}
    assert verdict.buffers == alone.buffers + (0.0,) * num_guests
    assert min(verdict.parameters[:num_trusted]) > 0.799 / num_trusted
    own, whole = merged(ours, alone), merged(ours | theirs, verdict)
    assert (whole - verdict.parameters[0] * num_trusted * own).norm() < 0.21
    assert whole @ own > 0.8 * own @ own
    if agreement < 0.05 or strength < 0.01:
        assert (whole - own).norm() < 0.01, "useless work doesn't even dilute"


@pytest.mark.parametrize("num_trusted", [1, 2, 6])
def test_honest_guests_get_their_share(num_trusted: int) -> None:
    ours = {f"site-{number}": work(number, agreement=0.6) for number in range(num_trusted)}
    theirs = {f"x{number}": work(50 + number, agreement=0.6) for number in range(8)}
    verdict = judged(ours | theirs, *guests(theirs, num_trusted))
    assert not verdict.outliers and 0.18 < sum(verdict.parameters[num_trusted:]) < 0.201


def test_guests_alone_change_nothing() -> None:
    works = {"x": work(0), "y": work(1)}
    assert judged(works, *guests(works, 1)) == Verdict((0.0, 0.0), (0.0, 0.0))
    verdict = judged({"a": 0 * work(2), **works}, *guests(works, 1))
    assert verdict.parameters[1:] == (0.0, 0.0) and not verdict.outliers


def test_guest_that_turns_is_left_out_at_once_and_has_to_earn_its_way_back() -> None:
    history = WorkHistory()

    def verdict_for(agreement: float) -> Verdict:
        theirs = {"x": work(99, agreement=agreement)}
        return judged(honest(2) | theirs, *guests(theirs, 2), history=history)

    assert min(verdict_for(0.5).parameters[2] for _ in range(8)) > 0.15
    lies = [verdict_for(-0.5) for _ in range(8)]
    assert not any(each.parameters[2] for each in lies) and lies[-1].outliers == ("x",)
    back = [verdict_for(0.5).parameters[2] for _ in range(8)]
    assert back[0] == 0 and back[-1] > 0.15


def test_guest_cannot_put_its_strength_into_one_value() -> None:
    trusted, spiked = honest(2), 0.8 * work(7)
    spiked[5] = 0.6  # forty times a usual value, and yet it agrees and is no stronger than usual
    works = trusted | {"guest": spiked}
    verdict = judged(works, *guests({"guest": spiked}, 2))
    largest = max(float(each.abs().max()) for each in trusted.values())
    assert 0 < verdict.parameters[2] * spiked[5] <= 0.2 * 2 * largest


def in_int2(values: Tensor) -> Tensor:
    return decode("int2", encode("int2", values), NUMEL)


def test_opposite_work_is_still_caught_with_two_bits() -> None:
    """This work agrees just enough for rule 3, and after rounding less than `NOISE`."""
    works = {f"site-{number}": work(number, agreement=0.262) for number in range(8)}
    works["site-7"] = -work(7, agreement=0.35)
    assert judged(works).outliers == ("site-7",)
    works = {name: in_int2(values) for name, values in works.items()}
    assert not judged(works).outliers
    assert judged(works, *(Claim(n, 1.0, coding="int2") for n in works)).outliers == ("site-7",)


def test_guest_neither_loses_nor_gains_trust_by_sending_two_bits() -> None:
    trusted = {"a": work(0, agreement=0.8), "b": work(1, agreement=0.8)}
    own, claim = work(2, 0.9, agreement=0.6), Claim("x", 0.5, is_guest=True)
    exact = judged({**trusted, "x": own}, claim)
    rounded = judged({**trusted, "x": in_int2(own)}, replace(claim, coding="int2"))
    assert rounded.parameters[2] == pytest.approx(exact.parameters[2], rel=0.05)


def test_work_is_left_out_from_ten_times_the_usual_strength() -> None:
    verdicts = [judged({**honest(4), "loud": work(9, strength, 0.0)}) for strength in (9.0, 12.0)]
    assert [verdict.outliers for verdict in verdicts] == [(), ("loud",)]
