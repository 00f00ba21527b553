"""A small classifier and its data: eight classes, each of which is four clouds of points."""

from __future__ import annotations

import torch
from torch import Tensor, nn

NUM_CLASSES, NUM_CLOUDS, NUM_FEATURES, WIDTH = 8, 32, 24, 64
PARTS = {"all": range(8), "low": range(4), "high": range(4, 8)}
"""The classes that a site may have. A model that has only seen half gets at most 50% right."""


def examples(num_rows: int, part: str, seed: int) -> tuple[Tensor, Tensor]:
    """Points and their classes."""
    centres = torch.randn(NUM_CLOUDS, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    dice = torch.Generator().manual_seed(seed)
    own = torch.tensor([cloud for cloud in range(NUM_CLOUDS) if cloud % 8 in PARTS[part]])
    clouds = own[torch.randint(len(own), (num_rows,), generator=dice)]
    return centres[clouds] + 0.8 * torch.randn(num_rows, NUM_FEATURES, generator=dice), clouds % 8


class Block(nn.Module):
    def __init__(self, has_adapter: bool) -> None:
        super().__init__()
        self.norm, self.linear = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)
        self.adapter = None
        if has_adapter:
            self.adapter = nn.Sequential(nn.Linear(WIDTH, 16), nn.Linear(16, WIDTH))

    def forward(self, rows: Tensor) -> Tensor:
        normed = self.norm(rows)
        change = self.linear(normed) + (self.adapter(normed) if self.adapter else 0)
        return rows + nn.functional.gelu(change)


class Classifier(nn.Module):
    """With `has_adapters`, everything else is frozen, as in litgpt's LoRA."""

    def __init__(self, has_adapters: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(NUM_FEATURES, WIDTH)
        self.blocks = nn.ModuleList(Block(has_adapters) for _ in range(4))
        self.head = nn.Linear(WIDTH, NUM_CLASSES)
        for name, parameter in self.named_parameters():
            parameter.requires_grad = "adapter" in name or not has_adapters

    def forward(self, rows: Tensor) -> Tensor:
        rows = self.first(rows)
        for block in self.blocks:
            rows = block(rows)
        return self.head(rows)
