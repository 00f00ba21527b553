"""Reads run files, checks them, and compares them.

    [run] [protocol] [merge] [outer] [service]   for the syncer (see `syncer/settings.py`)
    [train] [train.model] [train.data] ...       for the built-in trainer. Without [train.model],
                                                 learners bring their own model
    [local]                                      for `atoll up` without [[site]] tables (`sites.py`)

Each setting belongs in exactly one place. M defaults to the number of learners in [local].
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, is_dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from atoll.core.settings import (
    BUDGET_KEYS,
    ProtocolSettings,
    RunSettings,
    SettingsError,
    names_for_users,
    refuse_unknown,
    unknown_key,
)
from atoll.store.disk import write_whole
from atoll.syncer.settings import ServiceSettings, SyncerSettings, from_table, settings_from
from atoll.tensors.settings import MergeSettings, OuterSettings
from atoll.train.settings import Count, ModelSettings, Positive, TrainSettings

SYNCER_TABLES: Mapping[str, type[Any]] = {
    "run": RunSettings,
    "protocol": ProtocolSettings,
    "merge": MergeSettings,
    "outer": OuterSettings,
    "service": ServiceSettings,
}
TOP_LEVEL_KEYS = ("uplink", "strategy", "seed")
SYNCER_KEYS = (*SYNCER_TABLES, *TOP_LEVEL_KEYS)


@dataclass(frozen=True, slots=True)
class LocalSettings:
    """How `atoll up` runs the built-in trainer on one machine."""

    learners: Count = 3
    """How many learners to start."""
    threads: Count = 1
    """Torch threads per learner. Also applies to `atoll learner`."""
    min_step_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """Minimum time per step, for small machines. Also applies to `atoll learner`."""
    evaluate_every_s: Positive = 30.0
    """Time between measurements of the merged model's held-out loss."""


@dataclass(frozen=True, slots=True)
class RunFile:
    """All settings of a run: for the syncer, the built-in trainer, and `atoll up`."""

    syncer: SyncerSettings
    train: TrainSettings
    local: LocalSettings
    names_model: bool = True
    """Whether the file contains [train.model]. Otherwise the first learner brings the model."""

    @property
    def name(self) -> str:
        """The run's name."""
        return self.syncer.run.run

    def with_syncer(self, table: str, **changes: object) -> RunFile:
        """A copy with new values in one of the syncer's tables, such as "service"."""
        changed = replace(getattr(self.syncer, table), **changes)
        return replace(self, syncer=replace(self.syncer, **{table: changed}))


def read_toml(path: Path) -> dict[str, Any]:
    """Read a TOML file. Raises SettingsError with a suggested fix."""
    try:
        return tomllib.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        raise SettingsError(
            f"there is no run file {path}: `atoll init` writes one, and `configs/` has examples"
        ) from None
    except IsADirectoryError:
        raise SettingsError(f"{path} is a folder: use the run file in it, NAME.toml") from None
    except UnicodeDecodeError as error:
        raise SettingsError(f"{path} isn't a run file: `atoll init` writes one") from error
    except tomllib.TOMLDecodeError as error:
        raise SettingsError(f'{path}: {error}. Strings need quotes, as in rule = "mean"') from error
    except OSError as error:
        raise SettingsError(f"can't read the run file {path}: {error.strerror}") from error


def read_run_file(path: Path) -> RunFile:
    """Read and check a run file. Raises SettingsError with a suggested fix."""
    plain = read_toml(path)
    try:
        return parse(plain)
    except SettingsError as error:
        raise SettingsError(f"{path}: {error}") from error


def parse(plain: Mapping[str, Any]) -> RunFile:
    """Check the tables of a run file, and fill in the defaults."""
    known = (*SYNCER_KEYS, "train", "local")
    for key, value in plain.items():
        if key not in known:
            raise SettingsError(unknown_key(key, known))
        if key not in TOP_LEVEL_KEYS and not isinstance(value, Mapping):
            raise SettingsError(f"{key} = {value!r}: this has to be a table of settings")
    local = from_table(LocalSettings, plain.get("local", {}), "local")
    tables = {key: value for key, value in plain.items() if key in SYNCER_KEYS}
    homes = {key: name for name, kind in SYNCER_TABLES.items() for key in names_for_users(kind)}
    for name, kind in SYNCER_TABLES.items():
        for key in tables.get(name, {}):
            if key in homes and key not in names_for_users(kind):
                raise SettingsError(f"{name}.{key} belongs in [{homes[key]}]: move it there")
        refuse_unknown(kind, tables.get(name, {}), name)
    tables["protocol"] = {"M": local.learners, **plain.get("protocol", {})}
    syncer = settings_from(tables)
    train = dict(plain.get("train", {}))
    for key, place in (*((key, "[run]") for key in BUDGET_KEYS), ("seed", "the top of the file")):
        if key in train:
            raise SettingsError(f"train.{key} belongs in {place}: move it there")
    train["seed"] = syncer.seed
    names_model = "model" in train
    if names_model and not syncer.run.budget:
        raise SettingsError(f"the built-in trainer needs {' or '.join(BUDGET_KEYS)} in [run]")
    if not isinstance(train.get("model", {}), Mapping):
        raise SettingsError(
            f"train.model = {train['model']!r}: this has to be a table, as in [train.model] "
            'preset = "tiny"'
        )
    model = dict(train.get("model", {}))
    if preset := model.pop("preset", ""):
        model = _table_of(ModelSettings.preset(preset)) | model
    train["model"] = model
    built = from_table(TrainSettings, train, "train")
    built = replace(
        built,
        optimizer=built.optimizer.shared_by(syncer.protocol.M),
        budget_tokens=tokens_of(syncer.run, built),
    )
    return RunFile(syncer, built, local, names_model)


def tokens_of(run: RunSettings, train: TrainSettings) -> int:
    """The budget in tokens, for the built-in trainer."""
    return run.budget_tokens or max(1, run.budget_steps) * train.step_tokens


def to_plain(run_file: RunFile) -> dict[str, Any]:
    """The tables that `parse` reads, with every default spelled out."""
    syncer, train = run_file.syncer, _table_of(run_file.train)
    merge = syncer.numbers()["merge"]  # "auto" where the initial weights decide
    outer = merge.pop("outer")
    del train["budget_tokens"], train["seed"]
    if not run_file.names_model:
        del train["model"]
    return {
        "uplink": syncer.uplink,
        "strategy": syncer.strategy,
        "seed": syncer.seed,
        "run": _table_of(syncer.run),
        "protocol": _table_of(syncer.protocol),
        "merge": merge,
        "outer": outer,
        "service": _table_of(syncer.service),
        "train": train,
        "local": _table_of(run_file.local),
    }


def _table_of(settings: Any) -> dict[str, Any]:
    """The user-configurable fields of `settings`, as plain Python types."""
    values = {name: getattr(settings, name) for name in names_for_users(settings)}
    return {
        name: _table_of(value) if is_dataclass(value) else msgspec.to_builtins(value)
        for name, value in values.items()
    }


def write_resolved(path: Path, run_file: RunFile) -> None:
    """Write a run file with all settings, including the defaults."""
    head = (
        "# Written by Atoll: all settings of this run, including defaults. Don't edit this file.\n"
        "# To change a setting, edit the run file that you started the run with.\n\n"
    )
    write_whole(path, head + dump(to_plain(run_file)))


# ---------------------------------------------------------------- writing TOML


def dump(table: Mapping[str, Any], prefix: str = "") -> str:
    """A table as TOML: first its plain values, then a section for each nested table."""
    values, sections = [], []
    for key, value in table.items():
        if isinstance(value, Mapping):
            sections += ["", f"[{prefix}{key}]", dump(value, f"{prefix}{key}.").rstrip()]
        else:
            values.append(f"{key} = {_value(value)}")
    return "\n".join(values + sections).strip() + "\n"


def _value(value: object) -> str:
    if isinstance(value, bool | int | str):
        # TOML rejects the surrogate pairs in JSON's ASCII form, and an unescaped DEL.
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")
    if isinstance(value, float):
        return repr(value)  # also "inf" and "nan", which JSON spells differently
    if isinstance(value, list | tuple):
        return "[" + ", ".join(_value(each) for each in value) + "]"
    raise TypeError(f"TOML can't represent a {type(value).__name__}")


# ---------------------------------------------------------------- comparing run files


@dataclass(frozen=True, slots=True)
class Change:
    """A setting that has changed. `key` includes its tables, as in `train.model.dim`."""

    key: str
    old: Any
    new: Any

    def __str__(self) -> str:
        return f"{self.key}: {_shown(self.old)} in the run, {_shown(self.new)} in the file"


def differences(old: RunFile, new: RunFile, tables: Sequence[str]) -> list[Change]:
    """The settings in these tables that differ, in file order."""
    before, after = to_plain(old), to_plain(new)
    return [each for table in tables for each in _changes_in(before[table], after[table], table)]


def ignored_changes(
    run: RunFile, asked: RunFile, tables: Sequence[str] = ("train", "local")
) -> Iterator[str]:
    """A message for each change in the run file that is ignored because the run has started."""
    for change in differences(run, asked, tables):
        yield (
            f"{change.key} keeps its original value, {change.old!r}, instead of "
            f"{change.new!r}. To change it, start a new run in another folder"
        )


def _shown(value: object) -> str:
    return f"{value:,}" if type(value) is int else repr(value)


def _changes_in(old: Any, new: Any, key: str) -> Iterator[Change]:
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        for name in [*old, *(each for each in new if each not in old)]:
            yield from _changes_in(old.get(name), new.get(name), f"{key}.{name}")
    elif old != new:
        yield Change(key, old, new)


# ---------------------------------------------------------------- sharing the data


STEPS_PER_LEASE = 64
"""The usual size of a lease."""
LEASES_PER_LEARNER = 8
"""For small data sets, leases shrink so that each learner gets at least this many per pass."""


def with_leases(run_file: RunFile) -> RunFile:
    """Count the items in the data, and set up leases so that the learners share each pass over it.

    The run is returned unchanged if it already sets up leases, turns them off, or has no built-in
    model.
    """
    run, train = run_file.syncer.run, run_file.train
    wants_leases = train.data.leases and not (run.dataset_items or run.num_streams)
    if not (run_file.names_model and wants_leases):
        return run_file
    from atoll.train.data import load_sources  # deferred, because it imports torch

    sources = load_sources(train.data, train.model.context)
    num_items = len(sources.train)
    fair = num_items // (LEASES_PER_LEARNER * run_file.syncer.protocol.M)
    steps = max(1, min(STEPS_PER_LEASE, fair // train.batch_size))
    lease_items = run.lease_items or steps * train.batch_size
    return run_file.with_syncer("run", dataset_items=num_items, lease_items=lease_items)


def with_leases_or_why(run_file: RunFile) -> tuple[RunFile, str]:
    """Like `with_leases`, for a machine that may not have the data. If it can't read the data, this
    returns the run unchanged, along with a message for the user.
    """
    try:
        return with_leases(run_file), ""
    except (OSError, ValueError, ImportError) as error:
        return run_file, (
            "each learner reads all of the data in its own order, because this machine "
            f"can't count the items ({error}). To split the data among the learners, set "
            "[run] dataset_items before you start a run"
        )
