"""Fills in the placeholders `{batch:N}` and `{length:N}` in a training command, and suggests them.

If Atoll can't divide a script's work from the inside, the user wraps a number in the command in a
placeholder. The launcher divides that number before the script computes anything from it.

`{batch:N}` becomes N / b, where b is the largest divisor of N up to the number of sites M.
`{length:N}` becomes N * b / M, rounded up. With four sites:

    the user writes                               each site runs
    --accumulation {batch:8} --steps 500          --accumulation 2 --steps 500
    --steps {length:500} --warmup {length:50}     --steps 125 --warmup 13
    --batch {batch:2} --steps {length:500}        --batch 1 --steps 250

The patterns for common option names below are only used for suggestions and error messages. They
never change a command.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Sequence
from typing import NamedTuple

from atoll.core.arithmetic import ceil_div
from atoll.core.settings import SettingsError

_BRACES = re.compile(r"(?<!\$)\{([A-Za-z_]+)([:= ][^{}]*)?\}")
"""Anything like `{name}` or `{name:rest}`, except for the shell's `${name}`."""
KINDS = ("batch", "length")
MISTAKEN_KINDS = ("steps", "epochs", "accumulation", "batch_size")
"""Somebody who writes `{steps:100}` or the like probably meant a placeholder."""
HOW_TO_WRITE = "write {batch:N} or {length:N}, with the whole number that one machine would use"

_OPTION = re.compile(r"[-+]*(?:\w+\.)*([\w-]+)")
"""Captures an option's bare name: `max_steps` in `--train.max_steps`."""
# Common names of options, by what they set.
BATCH = re.compile(r".*accum.*|(global_|train_|per_device_train_|total_)?batch(_size)?|b|bs")
STEPS = re.compile(r"((max|num|n|total|train|training)_)*(steps|iters|iterations)(_per_epoch)?")
EPOCHS = re.compile(r"((max|num|n|total|train|training)_)*epochs")
SCHEDULE = re.compile(r".*(warmup|decay|cooldown)_(steps|iters|epochs)|eval_interval")
INTERVAL = re.compile(r"(.*[-_])?(warmup|decay|cooldown|log|eval|save|checkpoint|every|interval).*")


class Placeholders(NamedTuple):
    """What the placeholders in a site's command have changed. By default, nothing."""

    division: int = 1
    """The factor b by which `{batch:N}` has divided the batch."""
    batch: int = 0
    """The number that `{batch:N}` has become; 0 without that placeholder."""
    is_shortened: bool = False
    """Whether a `{length:N}` has made the loop shorter."""

    def to_text(self) -> str:
        """These values as text, for an environment variable."""
        return ",".join(str(int(value)) for value in self)

    @classmethod
    def from_text(cls, text: str) -> Placeholders:
        """Read what `to_text` wrote. Empty text means no placeholders."""
        division, batch, is_shortened = map(int, (text or "1,0,0").split(","))
        return cls(division, batch, bool(is_shortened))


NO_PLACEHOLDERS = Placeholders()


def division_of(number: int, num_sites: int) -> int:
    """The factor b: the largest divisor of `number` that doesn't exceed the number of sites."""
    return max(b for b in range(1, num_sites + 1) if number % b == 0)


def placeholders_in(command: str) -> list[tuple[str, int]]:
    """The kind and the number of each placeholder. Raises SettingsError for a misspelled one.

    Other braces belong to the command itself, as in `{epoch:02d}` or `{lr: 0.1}`.
    """
    found = []
    for match in _BRACES.finditer(command):
        name, rest = match[1], match[2] or ""
        has_number = re.fullmatch(":[1-9][0-9]{0,14}", rest)
        is_typo = bool(difflib.get_close_matches(name.lower(), KINDS, n=1, cutoff=0.75))
        resembles_placeholder = is_typo or name.lower() in MISTAKEN_KINDS
        is_format = re.fullmatch(r":0[0-9]+d?", rest)  # of a file's name, as in {batch:04d}
        if name in KINDS and has_number:
            found.append((name, int(rest[1:])))
        elif (name in KINDS and not is_format) or (resembles_placeholder and has_number):
            raise SettingsError(f"{match[0]} in the command isn't a placeholder: {HOW_TO_WRITE}")
    if [kind for kind, _ in found].count("batch") > 1:
        raise SettingsError(
            "the command has several placeholders {batch:N}, which would divide its batch several "
            "times: keep one, if possible that of the accumulation"
        )
    return found


def _check_length_has_placeholder(command: str) -> None:
    """Raise if `{length:N}` is only on intervals, such as the warm-up. Every site would then still
    do all of the steps.
    """
    options = re.findall(r"([\w-]*)[ =]*\{length:[0-9]+\}", command)
    if options and all(INTERVAL.fullmatch(option) for option in options):
        raise SettingsError(
            f"{{length:N}} is only on {options[0]}, so the loop wouldn't get shorter: mark its "
            "number of steps or epochs too"
        )


def divided(command: str, num_sites: int) -> tuple[str, Placeholders]:
    """The command that each site runs, and what its placeholders changed. Raises SettingsError if a
    placeholder is misspelled or can't be divided.
    """
    found = placeholders_in(command)
    batch = dict(found).get("batch", 0)
    division = division_of(batch, num_sites) if batch else 1
    is_shortened = False
    if division < num_sites:
        _check_length_has_placeholder(command)
    for kind, number in found:
        new = number // division if kind == "batch" else ceil_div(number * division, num_sites)
        if num_sites > 1 and division == 1:
            _check_has_effect(kind, number, num_sites)
        if kind == "length" and new < number:
            is_shortened = True
        command = command.replace(f"{{{kind}:{number}}}", str(new))
    return command, Placeholders(division, batch // division, is_shortened)


def _check_has_effect(kind: str, number: int, num_sites: int) -> None:
    """Raise if a placeholder saves nothing, given that the batch isn't divided (b is 1).

    That is true of any `{batch:N}`, such as `{batch:7}` with four sites, and of `{length:1}`.
    """
    if kind == "batch":
        instead = "{length:N} on its number of steps"
    elif number == 1:
        instead = "another number"
    else:
        return
    raise SettingsError(
        f"{{{kind}:{number}}} can't be divided among {num_sites} sites: write {number} "
        f"without a placeholder, and mark {instead} instead"
    )


# ---------------------------------------------------------------- suggestions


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


def for_loop(words: Sequence[str], num_sites: int) -> str:
    """Suggest placeholders for the command of a plain loop that would otherwise save no time.

    `words` is the command, split into arguments.
    """
    options = _options_in(words)
    long_enough = [option for option in options if option.number >= num_sites]
    steps = [option for option in long_enough if STEPS.fullmatch(option.name)]
    lengths = steps or [option for option in long_enough if EPOCHS.fullmatch(option.name)]
    if not lengths:
        return (
            "Give the command its number of steps, and mark that, as in --max_steps {length:2000}. "
            "Mark its warm-up and its decay too"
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
