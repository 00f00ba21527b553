"""Reads, validates and compares run files, which are the TOML files with a run's settings.

This module handles the tables [run], [job], [protocol], [merge], [outer] and [service], which
become the `SyncerSettings`. `sites.py` handles the tables that say where the syncer and the sites
run. Training hyperparameters aren't in the run file: they belong to each site's command.

In this package, `plain` means a file's content as `tomllib` returns it: nested dicts.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, is_dataclass
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import tomli_w

from atoll.common.store.disk import write_whole
from atoll.core.job_settings import JobSettings
from atoll.core.setting_keys import names_for_users, refuse_unknown, unknown_key
from atoll.core.settings import ProtocolSettings, RunSettings, SettingsError
from atoll.syncer.service_settings import ServiceSettings
from atoll.syncer.settings import SyncerSettings, settings_from
from atoll.tensors.settings import MergeSettings, OuterSettings

SYNCER_TABLES: Mapping[str, type[Any]] = {
    "run": RunSettings,
    "job": JobSettings,
    "protocol": ProtocolSettings,
    "merge": MergeSettings,
    "outer": OuterSettings,
    "service": ServiceSettings,
}
TOP_LEVEL_KEYS = ("recipe", "uplink", "seed")
SYNCER_KEYS = (*SYNCER_TABLES, *TOP_LEVEL_KEYS)

T = TypeVar("T")


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file. Raises SettingsError with a suggested fix."""
    try:
        return tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise SettingsError(
            f"there is no run file {path}: check the name. docs/reference/settings.md says what "
            "one contains"
        ) from None
    except IsADirectoryError:
        raise SettingsError(f"{path} is a folder: use the run file in it, NAME.toml") from None
    except UnicodeDecodeError as error:
        raise SettingsError(f"{path} isn't a run file: `atoll init` writes one") from error
    except tomllib.TOMLDecodeError as error:
        is_value = "Invalid value" in str(error)
        hint = '. Strings need quotes, as in rule = "mean"' if is_value else ""
        raise SettingsError(f"{path}: {error}{hint}") from error
    except OSError as error:
        raise SettingsError(f"can't read the run file {path}: {error.strerror}") from error


def read_with(path: Path, check: Callable[[dict[str, Any]], T]) -> T:
    """Read a TOML file, and convert it with `check`. Errors are prefixed with the file's path."""
    plain = read_toml(path)
    try:
        return check(plain)
    except SettingsError as error:
        raise SettingsError(f"{path}: {error}") from error


def read_run_file(path: Path) -> SyncerSettings:
    """Read and check a run file. Raises SettingsError with a suggested fix."""
    return read_with(path, parse)


def parse(plain: Mapping[str, Any]) -> SyncerSettings:
    """Check the tables of a run file, and fill in the defaults."""
    for key, value in plain.items():
        if key in ("train", "local"):
            raise SettingsError(
                f"only `atoll demo` and `atoll chaos` read [{key}]: remove it. "
                "`atoll learner` takes KEY=VALUE instead"
            )
        if key not in SYNCER_KEYS:
            raise SettingsError(unknown_key(key, SYNCER_KEYS))
        if key not in TOP_LEVEL_KEYS and not isinstance(value, Mapping):
            raise SettingsError(f"{key} = {value!r}: this has to be a table of settings")
    table_of_key = {
        key: name for name, kind in SYNCER_TABLES.items() for key in names_for_users(kind)
    }
    for name, kind in SYNCER_TABLES.items():
        for key in plain.get(name, {}):
            if key in table_of_key and key not in names_for_users(kind):
                raise SettingsError(f"{name}.{key} belongs in [{table_of_key[key]}]: move it there")
        refuse_unknown(kind, plain.get(name, {}), name)
    return settings_from(plain)


def to_plain(settings: SyncerSettings) -> dict[str, Any]:
    """Convert settings back to the tables that `parse` reads, with every default spelled out."""
    merge = settings.fixed_values()["merge"]  # "auto" where the initial weights decide
    outer = merge.pop("outer")
    return {
        **{key: getattr(settings, key) for key in TOP_LEVEL_KEYS},
        "run": table_of(settings.run),
        "job": table_of(settings.job),
        "protocol": table_of(settings.protocol),
        "merge": merge,
        "outer": {key: outer[key] for key in names_for_users(OuterSettings)},
        "service": table_of(settings.service),
    }


def table_of(settings: Any) -> dict[str, Any]:
    """The user-configurable fields of `settings`, as plain Python types."""
    values = {name: getattr(settings, name) for name in names_for_users(settings)}
    return {
        name: table_of(value) if is_dataclass(value) else msgspec.to_builtins(value)
        for name, value in values.items()
    }


def write_resolved(path: Path, settings: SyncerSettings) -> None:
    """Write a run file with all settings, including the defaults."""
    head = (
        "# Written by Atoll: all settings of this run, including defaults. Don't edit this file.\n"
        "# To change a setting, edit the run file that you started the run with.\n\n"
    )
    write_whole(path, head + tomli_w.dumps(to_plain(settings)))


# ---------------------------------------------------------------- comparing run files


@dataclass(frozen=True, slots=True)
class Change:
    """A setting that has changed. `key` includes its tables, as in `protocol.H`."""

    key: str
    old: Any
    new: Any

    def __str__(self) -> str:
        return f"{self.key}: {_shown(self.old)} in the run, {_shown(self.new)} in the file"


def differences(old: SyncerSettings, new: SyncerSettings, tables: Sequence[str]) -> list[Change]:
    """The settings in these tables that differ, in file order."""
    before, after = to_plain(old), to_plain(new)
    return [
        change for table in tables for change in _changes_in(before[table], after[table], table)
    ]


def ignored_changes(run: SyncerSettings, asked: SyncerSettings) -> Iterator[str]:
    """Yield a message for each [service] setting in which the live `run` differs from `asked`."""
    for change in differences(run, asked, ["service"]):
        yield (
            f"{change.key} keeps its original value, {change.old!r}, instead of "
            f"{change.new!r}. To change it, start a new run in another folder"
        )


def _shown(value: object) -> str:
    return f"{value:,}" if type(value) is int else repr(value)


def _changes_in(old: Any, new: Any, key: str) -> Iterator[Change]:
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for name in {**old, **new}:
            yield from _changes_in(old.get(name), new.get(name), f"{key}.{name}")
    elif old != new:
        yield Change(key, old, new)
