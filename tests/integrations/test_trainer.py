"""Hugging Face's Trainer with our callback, and a scripted syncer."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import atoll
from atoll.common.syncer_client import fetch_status
from atoll.learner.errors import JoinError
from learner.scripted_syncer import ScriptedSyncer
from learner.test_learner import SOON, flats, syncer, tiny
from syncer.client import operators_invite, serving, settings_of, until

pytestmark = pytest.mark.slow
transformers = pytest.importorskip("transformers")
pytest.importorskip("accelerate")
__all__ = ["syncer"]  # a fixture


class Fitted(nn.Module):
    """Returns its loss, like models of transformers."""

    def __init__(self) -> None:
        super().__init__()
        self.body = tiny()

    def forward(self, inputs: Tensor, labels: Tensor) -> dict[str, Tensor]:
        return {"loss": (self.body(inputs) - labels).square().mean()}


class Interrupts(transformers.TrainerCallback):  # type: ignore[name-defined]
    """Simulates Ctrl-C, or a notebook's stop button, at the third step of the first training.
    Ends the second after five steps.
    """

    is_done = False

    def on_step_end(self, args: object, state: Any, control: Any, **_: object) -> None:
        if state.global_step == 3 and not self.is_done:
            self.is_done = True
            raise KeyboardInterrupt
        control.should_training_stop = state.global_step == 5


@pytest.mark.filterwarnings("ignore")
def test_interrupted_training_can_restart_in_the_same_process(
    syncer: ScriptedSyncer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    from atoll.integrations.transformers import AtollCallback

    rows = [{"inputs": torch.randn(6), "labels": torch.zeros(4)} for _ in range(16)]
    asked = transformers.TrainingArguments(
        str(tmp_path), use_cpu=True, report_to="none", max_steps=5
    )
    callback = AtollCallback(syncer.invite, name="ann", options=SOON)
    trainer = transformers.Trainer(
        Fitted(), asked, train_dataset=rows, callbacks=[callback, Interrupts()]
    )
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    first = callback.learner
    trainer.train()
    assert callback.learner is not first and first.is_closed
    assert (first._runtime._counters.step, callback.learner._runtime._counters.step) == (3, 5)
    assert (tmp_path / "_atoll/ann.0.model").is_dir()


def test_model_with_other_labels_is_refused(tmp_path: Path) -> None:
    """Scripts often number their labels with a set, whose order differs in every process."""
    sizes = {"vocab_size": 9, "hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}

    def model(*labels: str) -> Any:
        config = transformers.BertConfig(
            **sizes, intermediate_size=8, id2label=dict(enumerate(labels))
        )
        return transformers.BertForSequenceClassification(config)

    with serving(tmp_path, settings_of(M=1), new=True) as service:
        invite = operators_invite(service.address.port)
        with atoll.join(model("dog", "cat"), invite=invite, name="ann", options=SOON):
            atoll.join(model("dog", "cat"), invite=invite, name="bob", options=SOON).close()
            with pytest.raises(JoinError, match="label 0 is 'cat' at this site, but 'dog' in the"):
                atoll.join(model("cat", "dog"), invite=invite, name="eve", options=SOON)
            assert "can't join: eve (label 0" in fetch_status(invite)["degraded"]


class Remembers(transformers.TrainerCallback):  # type: ignore[name-defined]
    """Records the parameters after each step, by fragment."""

    def __init__(self) -> None:
        self.states: list[list[Tensor]] = []

    def on_step_end(
        self, args: object, state: object, control: object, model: nn.Module, **_: object
    ) -> None:
        self.states.append(flats(model))


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(("by", "max_steps"), [("steps", 4), ("epoch", 100)])
def test_trainer_evaluates_the_merged_model_and_sends_its_last_steps(
    syncer: ScriptedSyncer,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    by: str,
    max_steps: int,
) -> None:
    """Nothing is merged here, so the first evaluation stays the best one."""
    from atoll.integrations.transformers import AtollCallback

    rows = [{"inputs": torch.randn(6), "labels": torch.zeros(4)} for _ in range(16)]
    often: dict[str, Any] = {"eval_steps": 2, "save_steps": 2, "max_steps": max_steps}
    often |= {"eval_strategy": by, "save_strategy": by}
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss"}
    often["logging_steps"] = 1
    asked = transformers.TrainingArguments(
        str(tmp_path), use_cpu=True, report_to="none", learning_rate=0.01, **often, **best
    )
    callback, remembers = AtollCallback(syncer.invite, name="ann", options=SOON), Remembers()
    model = Fitted()
    callbacks = [remembers, callback, transformers.EarlyStoppingCallback(early_stopping_patience=1)]
    trainer = transformers.Trainer(
        model, asked, train_dataset=rows, eval_dataset=rows, callbacks=callbacks
    )
    trainer.train()
    assert callback.learner._runtime._counters.step == 4
    assert "the best merged model, from" in caplog.text
    assert {*syncer.reports()[-1].metrics} == {"loss", "grad_norm", "learning_rate", "eval_loss"}
    assert "the Trainer stopped after 4 steps" in caplog.text
    merged = [syncer.chains[fragment].published.values for fragment in range(len(syncer.chains))]
    assert all(map(torch.equal, flats(model), merged)), (
        "nothing of its own: judged, saved, put back"
    )
    assert not any(map(torch.equal, remembers.states[-1], merged))
    assert len(syncer.commits) == len(syncer.chains)
    for place, said in syncer.commits.items():
        base = syncer.chains[said["pseudo_gradient"]["fragment"]].published.values
        handed_in = base + syncer.values_at(place)
        assert torch.allclose(handed_in, remembers.states[-1][said["pseudo_gradient"]["fragment"]])


def train(syncer: ScriptedSyncer, folder: Path, after_step: Callable[..., None]) -> Any:
    """Take 4 steps of a config with 100. `after_step` comes before Atoll's callback."""
    from atoll.integrations.transformers import AtollCallback

    class Watching(transformers.TrainerCallback):  # type: ignore[name-defined]
        def on_step_end(self, args: object, state: Any, control: Any, **more: Any) -> None:
            after_step(state.global_step, more["optimizer"], callback.learner)
            control.should_training_stop = state.global_step == 4

    rows = [{"inputs": torch.randn(6), "labels": torch.zeros(4)} for _ in range(16)]
    asked = transformers.TrainingArguments(
        str(folder), use_cpu=True, report_to="none", max_steps=100, learning_rate=1e-3
    )
    callback = AtollCallback(syncer.invite, name="ann", options=SOON)
    callbacks = [Watching(), callback]
    transformers.Trainer(Fitted(), asked, train_dataset=rows, callbacks=callbacks).train()
    return callback.learner


@pytest.mark.filterwarnings("ignore")
def test_step_that_the_scaler_has_skipped_does_not_count(
    syncer: ScriptedSyncer, tmp_path: Path
) -> None:
    def overflow(step: int, optimizer: Any, _: object) -> None:
        optimizer._is_overflow = step == 2

    assert train(syncer, tmp_path, overflow)._runtime._counters.step == 3


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("length", [100, 400])
def test_schedule_follows_the_run_and_not_the_sites_steps(
    syncer: ScriptedSyncer, tmp_path: Path, length: int
) -> None:
    rates = []

    def others_train(step: int, optimizer: Any, learner: atoll.Learner) -> None:
        syncer.say(merged=3 * length // 4, done=0.75, budget=length, in_steps=True)
        until(lambda: learner.progress >= 0.75, "the news")
        rates.append(optimizer.param_groups[0]["lr"])

    train(syncer, tmp_path, others_train)
    assert rates[0] > 0.9e-3 and rates[-1] == pytest.approx(0.25e-3, rel=0.1)


def test_loss_in_memory_that_a_cuda_graph_reuses_is_added_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from atoll.integrations.transformers import AtollCallback

    monkeypatch.setattr(atoll.Site, "begin_batch", lambda *_: None)  # it hasn't joined
    callback, output = AtollCallback(), torch.zeros(())
    for loss in (1.0, 2.0):
        callback._training_step(output.fill_, loss)
    assert callback._loss == 3.0
