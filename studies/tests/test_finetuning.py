"""The fine-tuning study: all methods read the same text, and killed runs continue."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from finetuning.orders import orders_of_sites, site_name, with_looks
from finetuning.plan import DEFAULT, QUEUE
from finetuning.report import cases_of, costs
from finetuning.runs import Look, Results, Row, Run
from finetuning.sites import DataOrder
from finetuning.texts import KINDS, Texts

TINY = Run("merged", "isotropic", model="random", num_steps=12, context=32, learning_rate=1e-3)


def numbered_texts() -> Texts:
    """Texts in which every window only contains its own number."""
    numbers = torch.arange(400).view(4, 100, 1)
    windows = dict(zip(KINDS, numbers, strict=True))
    return Texts(windows, windows)


def short_texts(encode: Callable[[str], list[int]], context: int) -> Texts:
    """This file, for each kind of text."""
    ids = encode(Path(__file__).read_text(encoding="utf-8"))
    windows = torch.tensor(ids[: len(ids) // context * context]).view(-1, context)
    return Texts(dict.fromkeys(KINDS, windows), dict.fromkeys(KINDS, windows))


def read_by(run: Run, step: int) -> list[int]:
    """The windows that all sites read at a step."""
    data = DataOrder(run, numbered_texts())
    names = [site_name(0)] if run.method == "together" else map(site_name, range(run.num_sites))
    return [int(window) for name in names for window in data.windows(name, step)]


@pytest.mark.parametrize("num_sites", [2, 4, 8])
def test_every_method_reads_the_same_windows(num_sites: int) -> None:
    together = Run("together", num_sites=num_sites)
    for step in range(60):
        expected = read_by(together, step)
        assert read_by(replace(together, method="merged"), step) == expected
        unlike = replace(together, method="merged", unlike=True)
        assert sorted(read_by(unlike, step)) == sorted(expected)


def test_unlike_sites_read_one_kind_of_text_each() -> None:
    run = replace(TINY, unlike=True)
    for step in range(5):
        assert [window // 100 for window in read_by(run, step)] == [0, 1, 2, 3]
        alone = DataOrder(replace(run, method="alone", site=2), numbered_texts())
        assert int(alone.windows(site_name(0), step)) // 100 == 2


def test_sites_train_exactly_their_steps_and_merge_all_of_the_model_at_the_end() -> None:
    settings = TINY.syncer()  # its recipe may overwrite a fragment's last steps
    settings = replace(settings, protocol=replace(settings.protocol, receipt="keep"))
    orders = orders_of_sites(settings, TINY.num_steps, (1000,) * 8, seed=0)
    steps = [place for place, order in enumerate(orders) if order.what == "step"]
    assert len(steps) == 4 * TINY.num_steps
    after = [order.arguments[0].fragment for order in orders[steps[-1] :] if order.what == "merge"]
    assert set(after) == set(range(8))


def test_looks_are_spread_over_the_steps() -> None:
    orders = with_looks(orders_of_sites(TINY.syncer(), 12, (1000,) * 8, seed=0), [1, 1, 5])
    assert [order.arguments for order in orders if order.what == "look"] == [
        (16, 1),
        (32, 1),
        (48, 5),
    ]


def test_no_two_runs_share_a_name() -> None:
    names = [run.name for run in QUEUE]
    assert len(set(names)) == len(names) <= 60


def row(run: Run, loss: float) -> Row:
    return Row(run, (Look(run.num_steps, loss, {}),), 0, {}, "", {}, {})


def test_page_uses_the_best_learning_rates_and_works_with_few_results() -> None:
    together = Run("together")
    hot = replace(together, learning_rate=1e-3)
    run = replace(together, method="merged", merge=DEFAULT)
    apart = replace(run, unlike=True)
    alone = [replace(apart, method="alone", merge="", site=site) for site in (0, 1)]
    rows = [row(together, 2.0), row(hot, 2.5), row(run, 2.1), row(apart, 2.2)]
    rows += [row(alone[0], 2.8), row(alone[1], 3.0)]
    for count in range(len(rows)):
        assert len(costs(cases_of(rows[:count]), rows[:count])) == 2 + (count > 2) + (count > 3)
    rows.append(row(Run("untrained", num_steps=0), 3.0))
    first, second = costs(cases_of(rows), rows)[2:]
    assert "| 3.000 | 2.000 | **2.100 (+5.0 %)** | 90 % |" in first
    assert "| 3.000 | 2.000 | **2.200 (+10.0 %)** | 80 % | 2.900 (+45.0 %) |" in second


@pytest.mark.parametrize("rank", [0, 2])
@pytest.mark.slow
def test_killed_run_continues_from_its_checkpoint(
    rank: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("transformers")
    pytest.importorskip("peft")
    from finetuning.study import begin, finish

    monkeypatch.setattr("finetuning.models.load_texts", short_texts)
    run = replace(TINY, rank=rank)
    whole = finish(*begin(run), tmp_path / "whole.pt")
    training, orders = begin(run)
    while training.position < len(orders) // 2:
        training.carry_out(orders[training.position])
    training.save(tmp_path / "half.pt", orders)
    assert not training.load(tmp_path / "half.pt", orders[1:])
    resumed = finish(*begin(run), tmp_path / "half.pt")
    assert resumed.loss == whole.loss
    if not rank:  # an adapter on a random model hardly learns in so few steps
        assert whole.loss < whole.looks[0].loss
    assert not list(tmp_path.iterdir()), "a run that is done leaves nothing behind"

    results = Results(tmp_path / "results.jsonl")
    results.save(whole)
    assert results.has(run)
    assert results.rows() == [whole]
