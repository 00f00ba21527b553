"""Measures the held-out loss of the merged model during a run, and writes it to `published.jsonl`.

It reads the model from the run's log, not from the syncer. The syncer exits a few seconds after the
run's end, and on a busy machine the last measurement may come later than that.
"""

from __future__ import annotations

import torch

from atoll.demo.trainer.data import load_sources
from atoll.demo.trainer.model import build_model
from atoll.demo.trainer.settings import TrainSettings
from atoll.demo.trainer.step import evaluate
from atoll.learner.follower import Follower, follow_run
from atoll.links import LinkError
from atoll.protocol.invite import read_invite
from atoll.runs.lines import Lines
from atoll.runs.run_folder import RunFolder
from atoll.tensors.describe import tensors_of

POLL_S = 10.0


class PublishedLoss:
    """Measures the loss, and keeps the `first` (initial weights), `best` and `last` values."""

    def __init__(self, folder: RunFolder, train: TrainSettings):
        torch.set_num_threads(1)  # the learners need the other cores
        self._folder = folder
        self._lines = Lines(folder.root / "published.jsonl")
        self._train = train
        self._model = build_model(train.model, train.seed)
        self._sources = load_sources(train.data, train.model.context)
        self.num_params = self._model.num_params
        self.data = self._sources.train.description
        self._follower: Follower | None = None
        self._before = (0, 0.0)
        """The token count and time at the previous measurement."""
        self.first = self.best = self.last = self._evaluate()

    def measure(self, tokens: int, seconds: float) -> float:
        """Measure the newest versions. Raises LinkError if they can't be read."""
        try:
            if self._follower is None:
                invite = read_invite(self._folder.invite)
                self._follower = follow_run(invite, files=self._folder.blobs())
            self._follower.poll(POLL_S)
            self._follower.load_into(tensors_of(self._model))
        except LinkError:
            self.close()
            raise
        loss = self.last = self._evaluate()
        self.best = min(self.best, loss)
        before, before_s = self._before
        self._before = (tokens, seconds)
        tokens_per_s = (tokens - before) / (seconds - before_s) if seconds > before_s else 0.0
        figures = {"seconds": round(seconds, 1), "tokens_per_s": round(tokens_per_s, 1)}
        self._lines.add({"tokens": tokens, **figures, "loss": loss})
        return loss

    def close(self) -> None:
        """Stop reading the log."""
        if self._follower is not None:
            self._follower.close()
            self._follower = None

    def _evaluate(self) -> float:
        train = self._train
        batches, size = train.num_evaluation_batches, train.batch_size
        return evaluate(self._model, self._sources.held_out, batches, size, train.step)
