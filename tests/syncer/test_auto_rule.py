"""The merge rule that `auto` takes, and its outer step."""

from __future__ import annotations

import pytest

from atoll.core.scaling import FINE_TUNE, NEW_GAME, NEW_MODEL, REWARDS
from atoll.syncer.merge_choice import choose_merging
from atoll.syncer.settings import settings_from
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.kernels import Rates
from atoll.tensors.settings import OuterSettings

RUN = {"run": {"run": "reef", "budget_tokens": 1}}


def layout_of(numel: int) -> Layout:
    matrix = TensorSpec("matrix", (numel // 1000 - 1, 1000), "matrix")
    return Layout.from_specs([matrix, TensorSpec("norm.weight", (1000,), "vector")], 8)


@pytest.mark.parametrize(("numel", "num_sites"), [(10**5, 3), (10**5, 8), (10**10, 4)])
@pytest.mark.parametrize(
    ("varied", "rule", "momentum"), [((), "lifted", 0.5), (("norm.weight",), "mean", 0.3)]
)
def test_only_the_start_chooses(
    numel: int, num_sites: int, varied: tuple[str, ...], rule: str, momentum: float
) -> None:
    settings = settings_from(RUN | {"protocol": {"M": num_sites}})
    merging = choose_merging(settings, layout_of(numel), varied)
    assert (merging.settings.rule, merging.settings.outer) == (rule, OuterSettings(1, momentum))
    assert merging.is_new == (not varied)


@pytest.mark.parametrize(
    ("training", "num_sites", "momentum"),
    [(FINE_TUNE, 1, 0), (FINE_TUNE, 2, 0), (FINE_TUNE, 3, 0.3), (REWARDS, 2, 0.3)],
)
def test_two_sites_whose_rate_is_scaled_have_no_momentum(
    training: str, num_sites: int, momentum: float
) -> None:
    settings = settings_from(RUN | {"protocol": {"M": num_sites}})
    merging = choose_merging(settings, layout_of(10**6), ("norm.weight",), training)
    assert merging.settings.outer == OuterSettings(1, momentum)


@pytest.mark.parametrize("num_sites", [1, 2])
def test_new_model_at_two_sites_never_applies_more_than_an_update_at_once(num_sites: int) -> None:
    settings = settings_from(RUN | {"protocol": {"M": num_sites}})
    merging = choose_merging(settings, layout_of(10**6), (), NEW_MODEL)
    rates = Rates.of(merging.settings.outer)
    assert merging.settings.rule == "lifted" and rates.now < 1 < rates.ever


def test_turning_momentum_off_at_two_sites_doesnt_shrink_the_updates() -> None:
    settings = settings_from(RUN | {"protocol": {"M": 2}, "outer": {"momentum": 0}})
    merging = choose_merging(settings, layout_of(10**6), (), NEW_MODEL)
    assert merging.settings.outer == OuterSettings(1, 0)


def test_new_model_with_several_optimizers_gets_the_mean() -> None:
    merging = choose_merging(settings_from(RUN), layout_of(10**6), (), NEW_GAME)
    assert (merging.settings.rule, merging.settings.outer.momentum) == ("mean", 0.3)
    assert merging.is_new


def test_run_file_overrules_single_settings() -> None:
    layout = layout_of(10**6)
    settings = settings_from(RUN | {"outer": {"lr": 0.25}})
    assert choose_merging(settings, layout, ("norm.weight",)).settings.outer == OuterSettings(
        0.25, 0.3
    )
    chosen = choose_merging(settings_from(RUN | {"merge": {"rule": "mean"}}), layout, ())
    assert (chosen.settings.rule, chosen.settings.outer.momentum) == ("mean", 0.3) and chosen.is_new


def test_papers_recipe_has_its_ramp() -> None:
    merging = choose_merging(settings_from(RUN | {"recipe": "paper"}), layout_of(10**6), ())
    assert (merging.settings.rule, merging.settings.outer) == ("rda", OuterSettings(0.7, 0.9, 30))


@pytest.mark.parametrize(
    ("start", "varied", "training", "is_new"),
    [
        ("auto", (), NEW_MODEL, True),
        ("auto", (), FINE_TUNE, False),
        ("pretrained", (), "", False),
        ("new", ("norm.weight",), FINE_TUNE, True),
    ],
)
def test_run_file_and_first_site_overrule_the_weights(
    start: str, varied: tuple[str, ...], training: str, is_new: bool
) -> None:
    settings = settings_from({"run": RUN["run"] | {"start": start}})
    assert choose_merging(settings, layout_of(10**6), varied, training).is_new == is_new
