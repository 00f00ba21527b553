"""The checksums of a model's inputs agree if two sites read the same, and otherwise don't."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import islice
from typing import Any

import pytest
import torch

from atoll.core.received import Received
from atoll.learner.adapter.inputs import Inputs

DICE = torch.Generator().manual_seed(0)
TOKENS = list(torch.randint(100, (80, 4, 12), generator=DICE))


def samples_of(
    batches: Iterable[object], key: str = "key", salt: str = "", prefetched_steps: int = 0
) -> dict[int, str]:
    """A step has five batches."""
    inputs, found = Inputs(key, replicas=1), {}
    inputs.prefetched_steps = prefetched_steps
    for number, batch in enumerate(batches, 1):
        inputs.see(batch)
        if number % 5 == 0:
            inputs.end_step(salt)
            found[inputs.received.window] = inputs.received.checksum
    return {sample: checksum for sample, checksum in found.items() if checksum}


def test_samples_are_taken_at_the_start_and_now_and_then_later() -> None:
    assert samples_of(TOKENS) == samples_of(batch.int() for batch in TOKENS)
    assert [*samples_of(TOKENS)] == [0, 16, 32, 64]
    assert [*samples_of(TOKENS, prefetched_steps=4)] == [16, 32, 64]


def test_one_other_batch_in_any_input_changes_only_its_sample() -> None:
    batches = [{"mask": torch.ones(4, 12), "tokens": [tokens]} for tokens in TOKENS]
    before = samples_of(batches)
    batches[20]["tokens"] = [TOKENS[20].flip(0)]
    assert [sample for sample, _ in samples_of(batches).items() - before.items()] == [16]


def test_checksums_depend_on_the_key_and_the_pass() -> None:
    assert not samples_of(TOKENS, key="")
    for other in (samples_of(TOKENS, key="other"), samples_of(TOKENS, salt="1")):
        assert not other.items() & samples_of(TOKENS).items()


def test_tiny_dataset_has_no_samples() -> None:
    assert not samples_of(TOKENS[:7] * 10)
    assert samples_of(TOKENS[:8] * 10)


def test_dtype_and_what_the_model_has_added_to_its_input_make_no_difference() -> None:
    pictures = list(torch.randn(20, 2, 3, 128, 128, generator=DICE))
    output = torch.rand(2, requires_grad=True) * 2
    assert samples_of(pictures)
    assert samples_of(pictures) == samples_of((each.bfloat16(), output) for each in pictures)


def test_rows_are_counted_for_all_processes() -> None:
    inputs = Inputs("", replicas=2)
    for step in (TOKENS[:3], [TOKENS[0][:1], "no tensor"]):
        for batch in step:
            inputs.see(batch)
        inputs.end_step()
    assert inputs.received[:2] == (26, 24)


def received_of(batches: Iterable[object]) -> Received:
    inputs = Inputs("key", replicas=1)
    for batch in islice(batches, 16):
        inputs.see(batch)
        inputs.end_step()
    return inputs.received


def test_hidden_state_does_not_mask_the_same_samples() -> None:
    ours, theirs = (received_of((x, torch.rand(2, 4, 8)) for x in TOKENS) for _ in "ab")
    assert ours.checksum == theirs.checksum and ours.input_checksums != theirs.input_checksums


@pytest.mark.parametrize("name", ["attention_mask", "position_ids", "labels", "noise", "z"])
def test_same_masks_labels_or_noise_are_not_the_same_samples(name: str) -> None:
    ours, theirs = (
        received_of({name: same, "images": torch.rand(4, 3)} for same in TOKENS) for _ in "ab"
    )
    assert ours.checksum != theirs.checksum and {*ours.input_checksums} & {*theirs.input_checksums}
    assert not received_of({name: same} for same in TOKENS).checksum


def test_generated_samples_do_not_mask_the_same_real_ones() -> None:
    sites = Inputs("key", replicas=1), Inputs("key", replicas=1)
    for inputs in sites:
        for real in TOKENS[:8]:
            inputs.see(real)
            inputs.see(torch.rand(4, 12))
            inputs.end_step()
    assert {*sites[0].received.input_checksums} & {*sites[1].received.input_checksums}


def test_input_that_cannot_be_read_is_unknown() -> None:
    class Lazy(dict[str, object]):
        def items(self) -> Any:
            raise NotImplementedError

    assert received_of([Lazy(), torch.ones(4, 3, device="meta")] * 8).checksum == ""
