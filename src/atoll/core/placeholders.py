"""Marks divide a command's numbers before the script computes anything from them.

`{batch:N}` becomes N / b, where b is the largest divisor of N up to the number of sites M.
`{length:N}` becomes N * b / M, rounded up. With four sites:

    the user writes                               each site runs
    --accumulation {batch:8} --steps 500          --accumulation 2 --steps 500
    --steps {length:500} --warmup {length:50}     --steps 125 --warmup 13
    --batch {batch:2} --steps {length:500}        --batch 1 --steps 250

The customary names of options below only word Atoll's suggestions and its errors.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Sequence
from typing import NamedTuple

from atoll.core.arithmetic import ceil_div
from atoll.core.settings import SettingsError

_BRACES = re.compile(r"(?<!\$)\{([A-Za-z_]+)([:= ][^{}]*)?\}")
KINDS = ("batch", "length")
MISTAKEN = ("steps", "epochs", "accumulation", "batch_size")
"""Somebody who writes one of these with a number has meant a mark."""
HOW = "write {batch:N} or {length:N}, with the whole number that one machine would use"

_OPTION = re.compile(r"[-+]*(?:\w+\.)*([\w-]+)")
BATCH = re.compile(r".*accum.*|(global_|train_|per_device_train_|total_)?batch(_size)?|b|bs")
STEPS = re.compile(r"((max|num|n|total|train|training)_)*(steps|iters|iterations)(_per_epoch)?")
EPOCHS = re.compile(r"((max|num|n|total|train|training)_)*epochs")
SCHEDULE = re.compile(r".*(warmup|decay|cooldown)_(steps|iters|epochs)|eval_interval")
INTERVAL = re.compile(r"(.*[-_])?(warmup|decay|cooldown|log|eval|save|checkpoint|every|interval).*")


class Placeholders(NamedTuple):
    """What the marks in a site's command have done. By default it has none."""

    division: int = 1
    """b, for its `{batch:}`."""
    batch: int = 0
    """The number that this mark has become."""
    is_shortened: bool = False
    """Whether a `{length:}` has made its loop shorter."""

    def to_text(self) -> str:
        """For an environment variable."""
        return ",".join(str(int(value)) for value in self)

    @classmethod
    def from_text(cls, text: str) -> Placeholders:
        """Read what `to_text` wrote, if anything."""
        division, batch, is_shortened = map(int, (text or "1,0,0").split(","))
        return cls(division, batch, bool(is_shortened))


NO_PLACEHOLDERS = Placeholders()


def division_of(number: int, num_sites: int) -> int:
    """b: the largest divisor of a number that doesn't exceed the number of sites."""
    return max(b for b in range(1, num_sites + 1) if number % b == 0)


def placeholders_in(command: str) -> list[tuple[str, int]]:
    """Each mark's kind and number. Raises SettingsError for one that is written wrongly.

    Other braces are the command's own, as in `{epoch:02d}` or `{lr: 0.1}`.
    """
    found = []
    for match in _BRACES.finditer(command):
        name, rest = match[1], match[2] or ""
        has_number = re.fullmatch(":[1-9][0-9]{0,14}", rest)
        is_near = name.lower() in MISTAKEN or difflib.get_close_matches(
            name.lower(), KINDS, 1, 0.75
        )
        is_format = re.fullmatch(r":0[0-9]+d?", rest)  # of a file's name, as in {batch:04d}
        if name in KINDS and has_number:
            found.append((name, int(rest[1:])))
        elif (name in KINDS and not is_format) or (is_near and has_number):
            raise SettingsError(f"{match[0]} in the command isn't a mark: {HOW}")
    if [kind for kind, _ in found].count("batch") > 1:
        raise SettingsError(
            "the command has several marks {batch:N}, which would divide its batch several times: "
            "keep one, if possible that of the accumulation"
        )
    return found


def _check_length_has_placeholder(command: str) -> None:
    """A loop whose only marks are on intervals would do all of its work at every site."""
    before = re.findall(r"([\w-]*)[ =]*\{length:[0-9]+\}", command)
    if before and all(INTERVAL.fullmatch(word) for word in before):
        raise SettingsError(
            f"{{length:N}} is only on {before[0]}, so the loop wouldn't get shorter: mark its "
            "number of steps or epochs too"
        )


def divided(command: str, num_sites: int) -> tuple[str, Placeholders]:
    """The command as each of so many sites runs it. Raises SettingsError."""
    found = placeholders_in(command)
    batch = dict(found).get("batch", 0)
    division = division_of(batch, num_sites) if batch else 1
    is_shortened = False
    if division < num_sites:
        _check_length_has_placeholder(command)
    for kind, number in found:
        new = number // division if kind == "batch" else ceil_div(number * division, num_sites)
        if new == number and (division == 1 < num_sites) and (kind == "batch" or number == 1):
            other = "{length:N} on its number of steps" if kind == "batch" else "another number"
            raise SettingsError(
                f"{{{kind}:{number}}} can't be divided among {num_sites} sites: write {number} "
                f"without a mark, and mark {other} instead"
            )
        is_shortened |= kind == "length" and new < number
        command = command.replace(f"{{{kind}:{number}}}", str(new))
    return command, Placeholders(division, batch // division, is_shortened)


# ---------------------------------------------------------------- suggestions


class _Option(NamedTuple):
    name: str
    number: int
    written: str
    """As in the command, up to its number."""

    def marked(self, kind: str) -> str:
        return f"{self.written}{{{kind}:{self.number}}}"


def _options_in(words: Sequence[str]) -> list[_Option]:
    """Those that have a whole number. Of two with one name, the later counts."""
    options = {}
    for before, word in zip(["", *words], words, strict=False):
        key, sign, value = word.rpartition("=")
        key, sign = (key, sign) if sign else (before if before.startswith("-") else "", " ")
        if value.isdecimal() and value.isascii() and (match := _OPTION.fullmatch(key)):
            name = match[1].replace("-", "_").lower()
            options[name] = _Option(name, int(value), key + sign)
    return list(options.values())


def _best_batch(options: Sequence[_Option], num_sites: int) -> _Option | None:
    """The accumulation, unless the batch size can be divided further."""
    batches = [option for option in options if BATCH.fullmatch(option.name) and option.number]
    batches.sort(key=lambda each: (division_of(each.number, num_sites), "accum" in each.name))
    return batches[-1] if batches and division_of(batches[-1].number, num_sites) > 1 else None


def for_loop(words: Sequence[str], num_sites: int) -> str:
    """What to write into the command of a loop that would otherwise save no time."""
    options = _options_in(words)
    long_enough = [option for option in options if option.number >= num_sites]
    steps = [option for option in long_enough if STEPS.fullmatch(option.name)]
    lengths = steps or [option for option in long_enough if EPOCHS.fullmatch(option.name)]
    batch = _best_batch(options, num_sites)
    if not lengths:
        return (
            "Give the command its number of steps, and mark that, as in --max_steps {length:2000}. "
            "Mark its warm-up and its decay too"
        )
    # In a loop that counts epochs, a smaller batch only makes more steps.
    marked = [batch.marked("batch")] if batch and steps else []
    if not (batch and marked) or division_of(batch.number, num_sites) < num_sites:
        schedule = [option for option in long_enough if SCHEDULE.fullmatch(option.name)]
        marked += [option.marked("length") for option in (*lengths, *schedule)]
    return f"In the command, write {' '.join(marked)}"


def for_trainer(words: Sequence[str], batch_size: int) -> str:
    """The same for a trainer that has too little accumulation."""
    options = [option for option in _options_in(words) if option.number == batch_size]
    named = [each for each in options if BATCH.fullmatch(each.name) and "accum" not in each.name]
    if named:
        return f"write {named[-1].marked('batch')}"
    return f"give the command its batch size as {{batch:{batch_size}}}"
