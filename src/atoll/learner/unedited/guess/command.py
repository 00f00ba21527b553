"""Guesses which arguments of a command name its training data.

If these arguments differ between two sites, the run assumes that each site has its own data, which
affects the run's length (`core/workload/length.py`).

    command                                                    names the data
    train.py data_dir=shards/a output_dir=out-a batch=8        shards/a
    train.py a.jsonl                                           a.jsonl
    trl sft --config a.yaml                                    its line `dataset_name: ...`

Missing an argument only makes the run ask the user for a setting, but counting a wrong one could
double the run's length. So an option only counts if it has one of the usual names for data.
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
"""Matches the usual names of options for training data, such as `data_dir` or `train_file`."""
NOT_DATA = re.compile(r"[\d.]*|.*\.py|(.*[^a-z])?(out|save|log|ckpt|checkpoint|result).*")
"""Matches positional arguments that aren't data: a number, a script, or an output path."""
CONFIGS = (".yaml", ".yml", ".toml", ".json")
LARGEST_CONFIG_BYTES = 10**5
_SETTING = re.compile(r"([\w.-]+)[\"']?[ \t]*[:=][ \t]*([^\n#]+)")


def data_source(arguments: Sequence[str]) -> str:
    """A digest of the arguments that name a script's training data."""
    named = "\n".join(sorted(_data_among(arguments)))
    return hashlib.sha256(named.encode(errors="replace")).hexdigest()[:16]


def _data_among(arguments: Sequence[str]) -> Iterator[str]:
    """Yield the values that name data, from options, `key=value` and positional arguments."""
    for key, value in _keys_and_values(arguments):
        if DATA_KEY.fullmatch(key):
            yield value
        elif value.endswith(CONFIGS):
            yield from _data_in(Path(value))
        elif not key and not NOT_DATA.fullmatch(value):
            yield value


def _keys_and_values(arguments: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield each value with the name of its option. The name is "" for a positional argument."""
    last_option = ""
    for argument in arguments:
        key, equals_sign, value = argument.partition("=")
        is_option = argument.startswith("-")
        if is_option:
            last_option = key.lstrip("-")
        if equals_sign:  # `--key=value`, or Hydra's `key=value` and `+key=value`
            yield key.lstrip("-+"), value
        elif not is_option:  # it belongs to the last option, as in `--files a b`
            yield last_option.lstrip("-+"), argument


def _data_in(config: Path) -> Iterator[str]:
    """Yield the values that name data in a config file. The file is searched, not parsed."""
    try:
        with config.open(encoding="utf-8", errors="replace") as file:
            text = file.read(LARGEST_CONFIG_BYTES)
    except OSError:
        return
    for key, value in _SETTING.findall(text):
        if DATA_KEY.fullmatch(key) or key == "path":  # as in axolotl's list of datasets
            yield value.strip(" ,\"'")
