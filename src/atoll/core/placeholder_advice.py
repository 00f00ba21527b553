"""Suggests where to put the placeholders `{batch:N}` and `{length:N}` in a user's command.

Atoll divides a number in a placeholder among the sites (`placeholders.py`). This module guesses
from the names of a command's options which numbers to suggest. It never changes a command. With
four sites, `for_loop` suggests:

    for the command                     the placeholders
    --accumulation 8 --steps 500        --accumulation {batch:8}
    --batch 2 --steps 500               --batch {batch:2} --steps {length:500}
    --epochs 8 --warmup_steps 50        --epochs {length:8} --warmup_steps {length:50}
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from atoll.core.placeholders import division_of

_OPTION = re.compile(r"[-+]*(?:\w+\.)*([\w-]+)")
"""Captures an option's bare name: `max_steps` in `--train.max_steps`."""
# Common names of options, by what they set.
BATCH = re.compile(r".*accum.*|(global_|train_|per_device_train_|total_)?batch(_size)?|b|bs")
STEPS = re.compile(
    r"((max|num|n|total|train|training)_)*(steps|iters|iterations|updates)(_per_epoch)?"
)
EPOCHS = re.compile(r"((max|num|n|total|train|training)_)*epochs")
SCHEDULE = re.compile(r".*(warmup|decay|cooldown)_(steps|iters|epochs)|eval_interval")


class _Option(NamedTuple):
    """An option in a command whose value is a whole number."""

    name: str
    """The bare name in snake case, such as `max_steps`."""
    number: int
    written: str
    """The text before the number, such as `--train.max-steps=`."""

    def with_placeholder(self, kind: str) -> str:
        return f"{self.written}{{{kind}:{self.number}}}"


def _options_in(words: Sequence[str]) -> list[_Option]:
    """The options with a whole number, as `--name 8` or `name=8`. If a name appears twice, the
    later value counts.
    """
    options = {}
    for before, word in zip(["", *words], words, strict=False):
        if "=" in word:  # as in `--steps=8`
            key, separator, value = word.rpartition("=")
        elif before.startswith("-"):  # as in `--steps 8`
            key, separator, value = before, " ", word
        else:
            continue
        if value.isdecimal() and value.isascii() and (match := _OPTION.fullmatch(key)):
            name = match[1].replace("-", "_").lower()
            options[name] = _Option(name, int(value), key + separator)
    return list(options.values())


def _best_batch(options: Sequence[_Option], num_sites: int) -> _Option | None:
    """The best option for `{batch:N}`: the accumulation, unless the batch size can be divided
    further. None if neither can be divided.
    """
    batches = [option for option in options if BATCH.fullmatch(option.name) and option.number]
    batches.sort(key=lambda each: (division_of(each.number, num_sites), "accum" in each.name))
    return batches[-1] if batches and division_of(batches[-1].number, num_sites) > 1 else None


def step_counts(words: Sequence[str]) -> list[int]:
    """The values of a command's options for its number of steps."""
    return [option.number for option in _options_in(words) if STEPS.fullmatch(option.name)]


def for_loop(words: Sequence[str], num_sites: int) -> str:
    """Suggest placeholders for the command of a hand-written loop that would save no time.

    `words` is the command, split into arguments.
    """
    options = _options_in(words)
    # A number below the number of sites is too small to divide among them.
    long_enough = [option for option in options if option.number >= num_sites]
    steps = [option for option in long_enough if STEPS.fullmatch(option.name)]
    lengths = steps or [option for option in long_enough if EPOCHS.fullmatch(option.name)]
    if not lengths:
        return (
            "Give the command its number of steps as a placeholder, as in --max_steps "
            "{length:2000}. Use placeholders for its warm-up and its decay too"
        )
    # In a loop that counts epochs, a smaller batch only makes more steps, so leave the batch alone.
    batch = _best_batch(options, num_sites) if steps else None
    suggested = [batch.with_placeholder("batch")] if batch else []
    divides_all_work = batch is not None and division_of(batch.number, num_sites) == num_sites
    if not divides_all_work:  # so the loop has to get shorter too, along with its schedule
        schedule = [option for option in long_enough if SCHEDULE.fullmatch(option.name)]
        suggested += [option.with_placeholder("length") for option in (*lengths, *schedule)]
    return f"In the command, write {' '.join(suggested)}"


def for_trainer(words: Sequence[str], batch_size: int) -> str:
    """Suggest `{batch:N}` on the batch size, for a trainer whose accumulation is too small to
    divide among the sites.
    """
    options = [option for option in _options_in(words) if option.number == batch_size]
    named = [each for each in options if BATCH.fullmatch(each.name) and "accum" not in each.name]
    if named:
        return f"write {named[-1].with_placeholder('batch')}"
    return f"give the command its batch size as {{batch:{batch_size}}}"
