"""The merge rule that `auto` takes, by the model's size and by its initial weights."""

from __future__ import annotations

import pytest

from atoll.syncer.settings import settings_from
from atoll.tensors import Layout, TensorSpec
from atoll.tensors.settings import MAX_ISOTROPIC_NUMEL, OUTER_FOR_RULE

RUN = {"run": {"run": "reef", "budget_tokens": 1}}


def layout_of(numel: int) -> Layout:
    matrix = TensorSpec("matrix", (numel // 1000 - 1, 1000), "matrix")
    return Layout.from_specs([matrix, TensorSpec("norm.weight", (1000,), "vector")], 8)


@pytest.mark.parametrize(
    ("more", "varied", "rule"),
    [(0, (), "isotropic"), (1000, (), "rda"), (1000, ("norm.weight",), "mean")],
)
def test_only_large_new_models_get_rda(more: int, varied: tuple[str, ...], rule: str) -> None:
    merging = settings_from(RUN).merging(layout_of(MAX_ISOTROPIC_NUMEL + more), varied)
    assert str(merging).startswith(f'merges with rule = "{rule}"')
    assert ("over 250 million parameters" in str(merging)) == (rule == "rda")


def test_rda_gets_its_own_outer_settings_unless_the_run_file_has_them() -> None:
    large, (outer, ramp_steps) = layout_of(10**9), OUTER_FOR_RULE["rda"]
    settings = settings_from(RUN | {"outer": {"lr": 0.25}})
    found = settings.merging(large, ()).settings.outer
    assert (found.lr, found.momentum) == (0.25, outer.momentum)
    assert found.ramp_merges == settings.protocol.rounds_within(ramp_steps)
    chosen = settings_from(RUN | {"merge": {"rule": "isotropic"}}).merging(large, ())
    assert chosen.settings.rule == "isotropic"
