"""Guesses which words of a command name its training data. If those differ between two sites, the
user has said that the sites have their own data (`core/workload/length.py`).

    train.py data_dir=shards/a output_dir=out-a batch=8        shards/a
    train.py a.jsonl                                           a.jsonl
    trl sft --config a.yaml                                    its line `dataset_name: ...`

A word that we miss only makes the run ask for a setting. A wrong one could double the run. So an
option only counts if its name is a customary one for data.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

DATA_KEY = re.compile(
    r"(.*\.)?((train|training|instance|input)[_-]?)?"
    r"(data|datasets?|corpus|shards?|split|subset|lang|language|(?<=[_-])(file|dir|path)s?)"
    r"([_.-](name|path|dir|root|folder|files?|config|id|index|split|args))*",
    re.IGNORECASE,
)
NOT_DATA = re.compile(r"[\d.]*|.*\.py|(.*[^a-z])?(out|save|log|ckpt|checkpoint|result).*")
"""For a word without an option: a number, a script, or a place for results."""
CONFIGS = (".yaml", ".yml", ".toml", ".json")
LARGEST_CONFIG_BYTES = 10**5
_SETTING = re.compile(r"([\w.-]+)[\"']?[ \t]*[:=][ \t]*([^\n#]+)")


def data_source(arguments: Sequence[str]) -> str:
    """A digest of those words among a script's arguments."""
    named = "\n".join(sorted(_data_among(arguments)))
    return hashlib.sha256(named.encode(errors="replace")).hexdigest()[:16]


def _data_among(arguments: Sequence[str]) -> Iterator[str]:
    option = ""
    for argument in arguments:
        key, has_value, value = argument.partition("=")
        if argument.startswith("-"):
            option = key.lstrip("-")
        if not has_value:
            key, value = ("", "") if argument.startswith("-") else (option, argument)
        key = key.lstrip("-+")
        if DATA_KEY.fullmatch(key):
            yield value
        elif value.endswith(CONFIGS):
            yield from _data_in(Path(value))
        elif not key and not NOT_DATA.fullmatch(value):
            yield value


def _data_in(config: Path) -> Iterator[str]:
    try:
        with config.open(encoding="utf-8", errors="replace") as file:
            text = file.read(LARGEST_CONFIG_BYTES)
    except OSError:
        return
    for key, value in _SETTING.findall(text):
        if DATA_KEY.fullmatch(key) or key == "path":  # as in axolotl's list of data sets
            yield value.strip(" ,\"'")
