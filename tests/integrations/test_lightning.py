"""Lightning's callback with small modules, and a scripted syncer."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest
import torch
from torch import Tensor

from learner.scripted_syncer import ScriptedSyncer
from learner.test_learner import SOON, flats, syncer, tiny
from learner.test_spot_checks import publish
from syncer.client import until

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
lightning = pytest.importorskip("lightning.pytorch")
__all__ = ["syncer"]  # a fixture


class ByHand(lightning.LightningModule):  # type: ignore[name-defined]
    """Two optimizers in turn, as in a GAN. `training_step` returns no loss."""

    def __init__(self) -> None:
        super().__init__()
        self.body = tiny()
        self.automatic_optimization = False

    def training_step(self, batch: Tensor) -> None:
        self.log("accuracy", 0.5)
        for optimizer in self.optimizers():
            self.toggle_optimizer(optimizer)
            optimizer.zero_grad()
            self.manual_backward(self.body(batch).square().mean())
            optimizer.step()
            self.untoggle_optimizer(optimizer)

    def configure_optimizers(self) -> list[torch.optim.Optimizer]:
        return [torch.optim.Adam(layer.parameters()) for layer in self.body]


def stop(trainer: Any, _: object) -> None:
    trainer.should_stop = True  # otherwise only the run ends the training


def fit(module: ByHand, syncer: ScriptedSyncer, folder: Path, *held_out: Any) -> Any:
    """Train for one epoch of three batches. Returns the learner."""
    from atoll.integrations.lightning import AtollCallback

    callback = AtollCallback(syncer.invite, name="ann", options=SOON)
    trainer = lightning.Trainer(
        accelerator="cpu",
        default_root_dir=folder,
        max_epochs=1,
        callbacks=[callback, lightning.callbacks.LambdaCallback(on_train_epoch_end=stop)],
        logger=False,
    )
    trainer.fit(
        module, torch.utils.data.DataLoader(cast(Any, torch.randn(12, 6)), batch_size=4), *held_out
    )
    return callback.learner


def test_manual_optimization_counts_one_step_per_turn(
    syncer: ScriptedSyncer, tmp_path: Path
) -> None:
    fit(ByHand(), syncer, tmp_path)
    told = syncer.reports()[-1]
    assert (told.step, told.tokens) == (3, 12)
    assert told.metrics == {"accuracy": 0.5}, "what the module logs"


class Gan(ByHand):
    """The discriminator is listed last but steps first, while the generator's graph is waiting."""

    def __init__(self, syncer: ScriptedSyncer) -> None:
        super().__init__()
        self.syncer = syncer

    def training_step(self, batch: Tensor) -> None:
        publish(self.syncer, self.trainer.callbacks[0].learner)
        generator, discriminator = self.body
        fake = generator(batch.requires_grad_())
        for optimizer, seen in zip(reversed(self.optimizers()), (fake.detach(), fake), strict=True):
            optimizer.zero_grad()
            self.manual_backward(discriminator(seen).square().mean())
            optimizer.step()


def test_gan_gets_no_new_weights_between_its_two_optimizers(
    syncer: ScriptedSyncer, tmp_path: Path
) -> None:
    learner = fit(Gan(syncer), syncer, tmp_path)
    assert (learner._runtime._counters.step, learner.version) == (3, 3)


class Scheduled(lightning.LightningModule):  # type: ignore[name-defined]
    """Its rate falls to 0 in three steps. Meanwhile, other sites take the run to 90%."""

    def __init__(self, syncer: ScriptedSyncer) -> None:
        super().__init__()
        self.body, self.syncer = tiny(), syncer
        self.rates: list[float] = []

    def training_step(self, batch: Tensor) -> Tensor:
        self.syncer.say(merged=900, done=0.9, budget=1000, in_steps=True)
        until(lambda: self.trainer.callbacks[0].learner.progress >= 0.9, "the news")
        self.rates.append(self.optimizers().param_groups[0]["lr"])
        self.trained = flats(self)
        return self.body(batch).square().mean()

    def validation_step(self, batch: Tensor) -> None:
        self.evaluated = flats(self)

    def configure_optimizers(self) -> object:
        optimizer = torch.optim.Adam(self.parameters(), 1e-3)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / 3)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def test_schedule_follows_the_run_and_the_merged_model_is_evaluated(
    syncer: ScriptedSyncer, tmp_path: Path
) -> None:
    module = Scheduled(syncer)
    fit(module, syncer, tmp_path, [torch.randn(4, 6)])
    assert module.rates[0] == 1e-3 and 0 < module.rates[1] < 0.4e-3
    merged = [chain.published.values for _, chain in sorted(syncer.chains.items())]
    assert all(map(torch.equal, module.evaluated, merged))
    assert not any(map(torch.equal, module.trained, merged))
