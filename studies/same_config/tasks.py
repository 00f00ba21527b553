"""Fine-tunes of real pretrained models, with the defaults of Hugging Face's Trainer: AdamW without
weight decay, clipping at 1, and a learning rate that falls linearly. A tenth of the steps are a
warm-up.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

import atoll
from own_data import tasks
from own_data.tasks import PER_KIND, Problem, definitions


class FineTune(Problem):
    """Its learning rate and its length are the config's."""

    budget_steps = 0

    def at(self, rate: float, steps: int, **changes: Any) -> atoll.Task:
        def optimizer(model: nn.Module) -> Optimizer:
            return self.optimizer([each for each in model.parameters() if each.requires_grad], rate)

        return self.task(optimizer=optimizer, steps=steps, **changes)

    def optimizer(self, trained: list[nn.Parameter], rate: float) -> Optimizer:
        return AdamW(trained, rate, weight_decay=0, fused=True)

    def rate(self, progress: float) -> float:
        return min(10 * progress, (1 - progress) / 0.9)


class Lora(FineTune, tasks.Lora):
    """LoRA of rank 8 in the last two blocks of distilgpt2 learns Python's manual and library."""

    name, batch_size = "LoRA, two blocks", 8
    NUM_BLOCKS, NUM_TRAINED, NUM_HELD = 2, 1000, 64


class Encoder(FineTune):
    """All of MiniLM, with a new head, tells eight kinds of nouns by their definitions. The score is
    the held-out loss. Tokens that never occur are removed from the embedding, to save time.
    """

    name, batch_size = "MiniLM", 32
    SOURCE, NUM_LAYERS = "sentence-transformers/all-MiniLM-L6-v2", 6

    def __init__(self) -> None:
        from transformers import AutoTokenizer

        tokenizer = AutoTokenizer.from_pretrained(self.SOURCE)
        options = {"padding": True, "truncation": True, "max_length": 14, "return_tensors": "pt"}
        encoded = tokenizer(definitions(), **options)
        self.used, self.ids = torch.unique(encoded["input_ids"], return_inverse=True)
        self.mask, self.labels = encoded["attention_mask"], torch.arange(len(self.ids)) // PER_KIND
        order = torch.randperm(len(self.ids), generator=torch.Generator().manual_seed(0))
        self.ids, self.mask, self.labels = self.ids[order], self.mask[order], self.labels[order]
        self.parts = self.labels[:-800] // 2
        self.held_out = torch.arange(len(self.parts), len(self.ids))

    def model(self) -> nn.Module:
        from transformers import AutoModelForSequenceClassification

        model = AutoModelForSequenceClassification.from_pretrained(self.SOURCE, num_labels=8)
        del model.bert.encoder.layer[self.NUM_LAYERS :]
        table = model.get_input_embeddings()
        table.weight = nn.Parameter(table.weight.detach()[self.used])
        trained: nn.Module = model.train()
        return trained

    def loss(self, model: Any, indices: Tensor) -> Tensor:
        loss: Tensor = model(
            self.ids[indices], self.mask[indices], labels=self.labels[indices]
        ).loss
        return loss

    def score(self, model: Any) -> float:
        return float(self.loss(model, self.held_out))


class Head(Encoder):
    """Only MiniLM's first two layers, which have more to learn. This is our weakest case."""

    name, NUM_LAYERS = "a new head on two layers", 2


class EncoderWithSgd(Head):
    """The same with SGD and a momentum of 0.9."""

    name = "a new head, SGD"

    def optimizer(self, trained: list[nn.Parameter], rate: float) -> Optimizer:
        return SGD(trained, rate, momentum=0.9, fused=True)
