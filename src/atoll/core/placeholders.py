"""Fills in the placeholders `{batch:N}` and `{length:N}` in a training command.

If Atoll can't divide a script's work from the inside, the user wraps a number in the command in a
placeholder. The launcher divides that number before the script computes anything from it.

`{batch:N}` becomes N / b, where b is the largest divisor of N up to the number of sites M.
`{length:N}` becomes N * b / M, rounded up. With four sites:

    the user writes                               each site runs
    --accumulation {batch:8} --steps 500          --accumulation 2 --steps 500
    --steps {length:500} --warmup {length:50}     --steps 125 --warmup 13
    --batch {batch:2} --steps {length:500}        --batch 1 --steps 250

`placeholder_advice.py` suggests placeholders for a command that has none.
"""

from __future__ import annotations

import difflib
import re
from typing import NamedTuple

from atoll.core.arithmetic import ceil_div
from atoll.core.settings import SettingsError

_BRACES = re.compile(r"(?<!\$)\{([A-Za-z_]+)([:= ][^{}]*)?\}")
"""Anything like `{name}` or `{name:rest}`, except for the shell's `${name}`."""
_NUMBER = re.compile(":[1-9][0-9]{0,14}")
"""What follows the name in a placeholder."""
KINDS = ("batch", "length")
MISTAKEN_KINDS = ("steps", "epochs", "accumulation", "batch_size")
"""Somebody who writes `{steps:100}` or the like probably meant a placeholder."""
HOW_TO_WRITE = "write {batch:N} or {length:N}, with the whole number that one machine would use"

_INTERVAL_OPTION = re.compile(
    r"(.*[-_])?(warmup|decay|cooldown|log|eval|save|checkpoint|every|interval).*"
)
"""The names of options that count steps, but don't set the loop's length."""
_DATA_OPTION = re.compile(r".*(epochs|samples)")
"""The names of options that say how much data a loop reads, and not how many steps it takes."""


class Placeholders(NamedTuple):
    """What the placeholders in a site's command have changed. By default, nothing."""

    division: int = 1
    """The factor b by which `{batch:N}` has divided the batch."""
    batch: int = 0
    """The number that `{batch:N}` has become; 0 without that placeholder."""
    is_shortened: bool = False
    """Whether a `{length:N}` has made the loop shorter."""
    shortens_data: bool = False
    """Whether it has done so by lowering the number of epochs or samples."""

    def to_text(self) -> str:
        """These values as text, for an environment variable."""
        return ",".join(str(int(value)) for value in self)

    @classmethod
    def from_text(cls, text: str) -> Placeholders:
        """Read what `to_text` wrote. Empty text means no placeholders."""
        division, batch, *flags = map(int, (text or "1,0").split(","))
        return cls(division, batch, *map(bool, flags))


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
        if name in KINDS and _NUMBER.fullmatch(rest):
            found.append((name, int(rest[1:])))
        elif _is_misspelled(name, rest):
            raise SettingsError(f"{match[0]} in the command isn't a placeholder: {HOW_TO_WRITE}")
    if [kind for kind, _ in found].count("batch") > 1:
        raise SettingsError(
            "the command has several placeholders {batch:N}, which would divide its batch several "
            "times: keep one, if possible that of the accumulation"
        )
    return found


def _is_misspelled(name: str, rest: str) -> bool:
    """Whether braces that aren't a valid placeholder were probably meant as one."""
    if name in KINDS:  # such as {batch} or {batch=8}
        is_format = re.fullmatch(r":0[0-9]+d?", rest)  # of a file's name, as in {batch:04d}
        return not is_format
    if not _NUMBER.fullmatch(rest):
        return False
    is_typo = bool(difflib.get_close_matches(name.lower(), KINDS, n=1, cutoff=0.75))  # {lenght:8}
    return is_typo or name.lower() in MISTAKEN_KINDS


def _options_with_length(command: str) -> list[str]:
    """The name of each option whose value is a `{length:N}`."""
    return re.findall(r"([\w-]*)[ =']*\{length:[0-9]+\}", command)


def _check_length_has_placeholder(command: str) -> None:
    """Raise if `{length:N}` is only on intervals, such as the warm-up. Every site would then still
    do all of the steps.
    """
    options = _options_with_length(command)
    if options and all(_INTERVAL_OPTION.fullmatch(option) for option in options):
        raise SettingsError(
            f"{{length:N}} is only on {options[0]}, so the loop wouldn't get shorter: mark its "
            "number of steps or epochs too"
        )


def fill_placeholders(command: str, num_sites: int) -> tuple[str, Placeholders]:
    """The command that each site runs, and what its placeholders changed. Raises SettingsError if a
    placeholder is misspelled or can't be divided.
    """
    found = placeholders_in(command)
    batch = dict(found).get("batch", 0)
    division = division_of(batch, num_sites) if batch else 1
    if division < num_sites:  # the batch alone doesn't divide all of the work
        _check_length_has_placeholder(command)
        if division == 1:
            _check_all_have_effect(found, num_sites)
    lengths = [
        name for name in _options_with_length(command) if not _INTERVAL_OPTION.fullmatch(name)
    ]
    is_shortened = False
    for kind, number in found:
        per_site = number // division if kind == "batch" else ceil_div(number * division, num_sites)
        if kind == "length" and per_site < number:
            is_shortened = True
        command = command.replace(f"{{{kind}:{number}}}", str(per_site))
    shortens_data = is_shortened and any(map(_DATA_OPTION.fullmatch, lengths))
    return command, Placeholders(division, batch // division, is_shortened, shortens_data)


def _check_all_have_effect(found: list[tuple[str, int]], num_sites: int) -> None:
    """Raise if a placeholder saves nothing, given that the batch isn't divided (b is 1).

    That is true of any `{batch:N}`, such as `{batch:7}` with four sites, and of `{length:1}`.
    """
    for kind, number in found:
        if kind == "batch" or number == 1:
            instead = "{length:N} on its number of steps" if kind == "batch" else "another number"
            raise SettingsError(
                f"{{{kind}:{number}}} can't be divided among {num_sites} sites: write {number} "
                f"without a placeholder, and use one for {instead} instead"
            )
