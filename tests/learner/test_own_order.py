"""Data loaders with the same seed everywhere get another order at each learner, or a warning."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Sampler,
    SequentialSampler,
)

from atoll.jobs.loaders import shuffle_per_learner

ITEMS = range(60)


class Repeating(Sampler[int]):
    """Repeats each item several times, as for prompts in reinforcement learning."""

    def __init__(self, shuffle: bool = True):
        self.shuffle = shuffle
        self.seed = 42
        if shuffle:
            self.generator = torch.Generator().manual_seed(self.seed)

    def __len__(self) -> int:
        return 3 * len(ITEMS)

    def __iter__(self) -> Iterator[int]:
        order = torch.arange(len(ITEMS))
        if self.shuffle:
            order = torch.randperm(len(ITEMS), generator=self.generator)
        return iter(order.repeat_interleave(3).tolist())


Make = Callable[[], Sampler[int]]
SHUFFLED: dict[str, Make] = {
    "a seed of the script's": lambda: RandomSampler(
        ITEMS, generator=torch.Generator().manual_seed(7)
    ),
    "several processes": lambda: DistributedSampler(ITEMS, 2, 0),  # type: ignore[arg-type]
    "repeated": Repeating,
}
ORDERED: dict[str, Make] = {
    "as it comes": lambda: SequentialSampler(ITEMS),
    "several processes": lambda: DistributedSampler(ITEMS, 2, 0, shuffle=False),  # type: ignore[arg-type]
    "repeated": lambda: Repeating(shuffle=False),
}


def order(make: Make, seed: int) -> list[int]:
    loader = DataLoader(ITEMS, batch_sampler=BatchSampler(make(), 5, drop_last=False))  # type: ignore[arg-type]
    shuffle_per_learner(loader, seed)
    return [int(item) for batch in loader for item in batch]


@pytest.mark.parametrize("make", SHUFFLED.values(), ids=SHUFFLED)
def test_every_learner_gets_another_order(make: Make, caplog: pytest.LogCaptureFixture) -> None:
    assert order(make, 2**50 + 1) == order(make, 2**50 + 1) != order(make, 2**50 + 2)
    assert not caplog.text


def test_repeats_of_a_sampler_stay_together() -> None:
    found = order(Repeating, 5)
    assert all(len(set(found[at : at + 3])) == 1 for at in range(0, len(found), 3))


@pytest.mark.parametrize("make", ORDERED.values(), ids=ORDERED)
def test_data_in_the_same_order_everywhere_causes_a_warning(
    make: Make, caplog: pytest.LogCaptureFixture
) -> None:
    assert order(make, 1) == order(make, 2)
    assert f"with {type(make()).__name__}, every site gets the same items" in caplog.text
