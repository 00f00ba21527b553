"""The merge rule that `auto` takes, by the model's size and by its initial weights."""

from __future__ import annotations

import pytest

from atoll.core.scaling import FINE_TUNE, NEW_MODEL
from atoll.syncer.settings import settings_from
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.settings import DEFAULTS_FOR_RULE, MAX_ISOTROPIC_NUMEL

RUN = {"run": {"run": "reef", "budget_tokens": 1}}


def layout_of(numel: int) -> Layout:
    matrix = TensorSpec("matrix", (numel // 1000 - 1, 1000), "matrix")
    return Layout.from_specs([matrix, TensorSpec("norm.weight", (1000,), "vector")], 8)


@pytest.mark.parametrize(
    ("more", "varied", "rule", "momentum"),
    [(0, (), "isotropic", 0.8), (1000, (), "mean", 0.9), (1000, ("norm.weight",), "mean", 0.3)],
)
def test_size_chooses_the_rule_of_a_new_model(
    more: int, varied: tuple[str, ...], rule: str, momentum: float
) -> None:
    merging = settings_from(RUN).merging(layout_of(MAX_ISOTROPIC_NUMEL + more), varied)
    assert (merging.settings.rule, merging.settings.outer.momentum) == (rule, momentum)
    assert merging.is_bold == (not varied)
    assert ("over 250 million parameters" in str(merging)) == (momentum == 0.9)


@pytest.mark.parametrize(("num_sites", "lr"), [(1, 1.2), (2, 1.2), (3, 1.8), (4, 2.4), (8, 2.4)])
def test_few_sites_get_a_lower_outer_rate(num_sites: int, lr: float) -> None:
    settings = settings_from(RUN | {"protocol": {"M": num_sites}})
    assert settings.merging(layout_of(10**6), ()).settings.outer.lr == lr
    assert settings.merging(layout_of(10**9), ()).settings.outer.lr == 0.7


def test_large_new_model_becomes_milder_once() -> None:
    settings = settings_from(RUN)
    mild = settings.milder(settings.merging(layout_of(10**9), ()), "it is a GAN")
    assert mild.settings.outer.momentum == 0.3 and not mild.is_bold
    assert settings.milder(mild, "it uses Muon") is mild


def test_large_new_model_gets_its_outer_settings_unless_the_run_file_has_them() -> None:
    large, (_, outer, ramp_steps) = layout_of(10**9), DEFAULTS_FOR_RULE["mean"]
    settings = settings_from(RUN | {"outer": {"lr": 0.25}})
    found = settings.merging(large, ()).settings.outer
    assert (found.lr, found.momentum) == (0.25, outer.momentum)
    assert found.ramp_merges == settings.protocol.rounds_within(ramp_steps)
    chosen = settings_from(RUN | {"merge": {"rule": "isotropic"}}).merging(large, ())
    assert chosen.settings.rule == "isotropic"


@pytest.mark.parametrize(
    ("start", "varied", "training", "is_bold"),
    [
        ("auto", (), NEW_MODEL, True),
        ("auto", (), FINE_TUNE, False),
        ("pretrained", (), "", False),
        ("new", ("norm.weight",), FINE_TUNE, True),
    ],
)
def test_run_file_and_first_site_overrule_the_weights(
    start: str, varied: tuple[str, ...], training: str, is_bold: bool
) -> None:
    settings = settings_from({"run": RUN["run"] | {"start": start}})
    assert settings.merging(layout_of(10**6), varied, training).is_bold == is_bold
