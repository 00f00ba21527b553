"""Reads a demo file, which is the input of `atoll demo` and `atoll chaos`.

A demo file is a run file with two more tables:

    [train] [train.model] ...   the built-in trainer's settings (`demo/trainer/settings.py`)
    [local]                     how many learners to start, and their step time

`DemoFile.sites` turns these tables into each site's command, so the launcher treats the built-in
trainer like any other.
"""

from __future__ import annotations

import shlex
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from atoll.core.settings import BUDGET_KEYS, SettingsError
from atoll.core.workload.leases import lease_size
from atoll.demo.trainer.settings import (
    Count,
    Positive,
    TrainSettings,
    words_of,
)
from atoll.launcher.config.run_file import parse, read_with, table_of, to_plain
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SitesFile, sites_in
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.settings_tables import from_table


@dataclass(frozen=True, slots=True)
class LocalSettings:
    """[local]: how the learners share this machine."""

    learners: Count = 3
    """How many learners to start. It is also the default of M, the expected number of sites."""
    min_step_s: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    """Minimum time per step, for small machines."""
    evaluate_every_s: Positive = 30.0
    """Time between measurements of the merged model's held-out loss."""
    kill_at: Annotated[float, Meta(ge=0, lt=1)] = 0.0
    """`atoll demo` kills a learner when this share of the run is done; 0: never."""


@dataclass(frozen=True, slots=True)
class DemoFile:
    """The settings of the run, of its trainer, and of this machine."""

    syncer: SyncerSettings
    """The tables that any run file has, such as [run] and [protocol]."""
    train: TrainSettings
    local: LocalSettings

    @property
    def names(self) -> list[str]:
        """The learners' names."""
        return [f"site-{number}" for number in range(self.local.learners)]

    def with_leases(self) -> SyncerSettings:
        """The run's settings, extended so that the syncer divides each epoch among the learners.

        The syncer does that with *leases*: blocks of samples that it assigns to one learner each.
        """
        from atoll.demo.trainer.data import load_sources  # deferred, because it imports torch

        train, run = self.train, self.syncer.run
        if run.dataset_items:  # the file has set up leases itself
            return self.syncer
        if run.distribution == "non-iid":  # each site has its own data, so none is divided
            return self.syncer
        num_items = len(load_sources(train.data, train.model.context).train)
        default_lease_items = lease_size(num_items, train.batch_size, self.syncer.protocol.M)
        lease_items = run.lease_items or default_lease_items
        return self.syncer.with_table("run", dataset_items=num_items, lease_items=lease_items)

    def sites(self, folder: RunFolder) -> SitesFile:
        """The launcher's description of this run: one local site per learner, in `folder`."""
        folder = RunFolder(folder.root.absolute())
        train_arguments = words_of(table_of(self.train))  # one KEY=VALUE for each setting
        command = [sys.executable, "-P", "-m", "atoll", "learner", *train_arguments]
        command += ["--min-step-s", str(self.local.min_step_s), "--tapes", str(folder.tapes)]
        sites = [
            {
                "name": name,
                "on": HERE,
                "command": shlex.join([*command, "--metrics", str(folder.metrics(name))]),
                "env": {"OMP_NUM_THREADS": "1"},
            }
            for name in self.names
        ]
        run_file_tables = {**to_plain(self.with_leases()), "site": sites}
        return sites_in(run_file_tables)


def read_demo_file(path: Path) -> DemoFile:
    """Read and check a demo file. Raises SettingsError with a suggested fix."""
    return read_with(path, parse_demo)


def parse_demo(plain: Mapping[str, Any]) -> DemoFile:
    """Check the tables of a demo file, and fill in the defaults."""
    rest = dict(plain)
    tables = {key: rest.pop(key, {}) for key in ("train", "local", "protocol")}
    for key, table in tables.items():
        if not isinstance(table, Mapping):
            raise SettingsError(f"{key} = {table!r}: this has to be a table of settings")
    local = from_table(LocalSettings, tables["local"], "local")
    # What remains is an ordinary run file, in which M defaults to the number of learners.
    syncer = parse({**rest, "protocol": {"M": local.learners, **tables["protocol"]}})
    if not syncer.run.budget:
        raise SettingsError(f"the built-in trainer needs {' or '.join(BUDGET_KEYS)} in [run]")
    train = from_table(TrainSettings, {"seed": syncer.seed, **tables["train"]})
    # Each learner sees only part of the tokens, so this raises its optimizer's beta2.
    optimizer = train.optimizer.shared_by(num_learners=syncer.protocol.M)
    return DemoFile(syncer, replace(train, optimizer=optimizer), local)
