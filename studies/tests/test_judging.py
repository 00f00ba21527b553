"""Held-out loss, on the whole text and on parts of it."""

from __future__ import annotations

from dataclasses import replace

import pytest
import torch

from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.step import evaluate
from judging import STRETCHES, Diverged, glance, judge, part_of
from tiny_training import settings, sources

TRAIN = settings(1).train
SOURCES = sources()


def test_parts_cover_everything_without_overlap() -> None:
    whole = SOURCES.held_out
    tuning, test = part_of(whole, "tuning"), part_of(whole, "test")
    assert len(tuning) + len(test) == len(part_of(whole, "all")) == len(whole)
    assert (tuning[len(tuning) - 1][0] == whole[len(tuning) - 1][0]).all()
    assert (test[0][0] == whole[len(tuning)][0]).all()


@pytest.mark.slow
def test_final_evaluation_is_the_loss_over_every_window() -> None:
    model = build_model(TRAIN.model, 0)
    text = part_of(SOURCES.held_out, "test")
    found = judge(model, TRAIN, text)
    every = evaluate(model, text, len(text), 1, TRAIN.step)
    assert found.loss == pytest.approx(every, rel=1e-5)
    assert len(found.by_stretch) == STRETCHES
    assert min(found.by_stretch) < found.loss < max(found.by_stretch)


def test_quick_evaluation_reads_few_windows() -> None:
    model = build_model(TRAIN.model, 0)
    few = replace(TRAIN, num_evaluation_batches=1)
    text = part_of(SOURCES.held_out, "all")
    assert glance(model, few, text) != pytest.approx(judge(model, few, text).loss, rel=1e-6)


def test_nan_loss_raises_diverged() -> None:
    model = build_model(TRAIN.model, 0)
    with torch.no_grad():
        next(model.parameters()).fill_(float("nan"))
    with pytest.raises(Diverged):
        glance(model, TRAIN, SOURCES.held_out)
