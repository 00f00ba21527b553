"""Measures the held-out loss of the merged model during a run.

It reads the model from the run's log, not from the syncer. The syncer exits a few seconds after the
run's end, and on a busy machine the last measurement may come later than that.
"""

from __future__ import annotations

import torch

from atoll.common.protocol.invite import read_invite
from atoll.demo.trainer.data import load_sources
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import TrainSettings
from atoll.demo.trainer.step import evaluate
from atoll.launcher.config.run_folder import RunFolder
from atoll.learner.follower import follow_run
from atoll.tensors.describe import tensors_of

POLL_S = 10.0


class PublishedLoss:
    """Measures the held-out loss of the run's newest merged model.

    It keeps the `first` loss (of the initial weights), the `best` and the `last`.
    """

    def __init__(self, folder: RunFolder, train: TrainSettings):
        torch.set_num_threads(1)  # the learners need the other cores
        self._folder = folder
        self._train = train
        self._model = build_model(train.model, train.seed)
        self._sources = load_sources(train.data, train.model.context)
        self.num_params = self._model.num_params
        self.data = self._sources.train.description
        self.first = self.best = self.last = self._evaluate()

    def measure(self) -> float:
        """Return the newest merged model's loss. Raises LinkError if the model can't be read."""
        with follow_run(read_invite(self._folder.invite), files=self._folder.blobs()) as follower:
            follower.poll(POLL_S)
            follower.load_into(tensors_of(self._model))
        self.last = self._evaluate()
        self.best = min(self.best, self.last)
        return self.last

    def _evaluate(self) -> float:
        train = self._train
        batches, size = train.num_evaluation_batches, train.batch_size
        return evaluate(self._model, self._sources.held_out, batches, size)
