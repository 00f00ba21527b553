"""The tables of a run file that say where the run takes place: [launch], [syncer] and [[site]].

`atoll up` starts what they describe, and `atoll plan` estimates it. Each ignores the other's keys.
The tables are split off before the syncer gets the run's settings, so learners never see them.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from atoll.core.placeholders import marks_in
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_file import SYNCER_TABLES, parse, read_run_file, read_toml, read_with
from atoll.simulator import prediction
from atoll.syncer.settings import SyncerSettings, from_table

SYNCER, HERE = "syncer", "here"
TABLES = ("launch", SYNCER, "site")
is_site_name = re.compile(r"(?=.{1,40}\Z)[A-Za-z0-9]+([_-][A-Za-z0-9]+)*").fullmatch
_GPUS = re.compile(r"([\w.-]+:)?[0-9]+")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True, slots=True)
class LaunchTable:
    """[launch]: what all sites have in common."""

    command: str = ""
    """The command that trains, in the working folder. `{site}` stands for the site's name. The
    numbers in `{batch:N}` and `{length:N}` are divided among the sites."""
    setup: str = ""
    """Bash code that runs before each start, in the copy of your folder, such as `pip install` or
    `module load`. It must be safe to repeat."""
    image: str = ""
    """The container image, for Kubernetes and SkyPilot."""
    env: dict[str, str] = field(default_factory=dict)
    """Environment variables that aren't secret."""
    secrets: tuple[str, ...] = ()
    """Names of environment variables to pass on from this machine."""
    at: str = ""
    """A bucket or a shared folder that holds the run, instead of the syncer's disk."""
    max_alone_s: prediction.Amount = 1800.0
    """A site ends when the syncer has been silent for this long; 0: never."""
    wait_for_optimizer: bool = False
    """Don't stop a command that updates weights without a torch optimizer, because that is only a
    preparation."""


@dataclass(frozen=True, slots=True)
class SiteTable:
    """[[site]] or [syncer]. Keys that [launch] has too override it."""

    name: str = SYNCER
    """Up to 40 letters and digits, with `-` or `_` between them."""
    on: str = ""
    """The place, such as `"ssh://me@box"`. The syncer's default is the place of a site."""
    count: prediction.Count = 1
    """How many such sites there are. The second is called `NAME-2`."""
    nodes: prediction.Count = 1
    """How many machines train together as this one site."""
    gpus: int | str = 0
    """GPUs per node: `8`, or `"A100:8"`. On Kubernetes the kind is the node's label
    `nvidia.com/gpu.product`."""
    command: str = ""
    """Replaces the command in `[launch]`."""
    args: str = ""
    """Words to add to the command at this site, such as a smaller batch."""
    setup: str = ""
    """Replaces the setup in `[launch]`. The syncer's default is that of the site on its machine."""
    image: str = ""
    """Replaces the image in `[launch]`, with the same default for the syncer."""
    env: dict[str, str] = field(default_factory=dict)
    """Added to the variables in `[launch]`."""
    folder: str = ""
    """With SSH and Slurm: where to keep the site's files, instead of `~/.atoll`."""
    spot: bool = False
    """Whether the machine may be taken away, with its disk. SkyPilot then rents a spot machine."""
    autoscales: bool = False
    """With Kubernetes and Ray: start even if no node has room yet, because the cluster adds
    nodes."""
    price_per_hour: prediction.Amount = 0.0
    """The hourly price of all its nodes together."""
    options: dict[str, Any] = field(default_factory=dict)
    """Further options, which are passed to the place's engine."""
    address: str = ""
    """Only in `[syncer]`: an open `HOST:PORT` at which the sites reach it."""
    disk_gb: Annotated[int, Meta(ge=1)] = 100
    """Only in `[syncer]`: the size of its volume on Kubernetes."""

    def __post_init__(self) -> None:
        if not is_site_name(self.name):
            raise SettingsError(
                f"name = {self.name!r}: use up to 40 letters and digits, with - or _ between them"
            )
        if not _GPUS.fullmatch(str(self.gpus)):
            raise SettingsError(f'gpus = {self.gpus!r}: write a number, or "A100:8"')
        try:
            shlex.split(self.command)
        except ValueError as error:
            raise SettingsError(f"command = {self.command!r}: {error}") from None

    @property
    def num_gpus(self) -> int:
        """GPUs per node."""
        return int(str(self.gpus).rpartition(":")[2])

    @property
    def gpu_kind(self) -> str:
        """Such as "A100"; empty for any kind."""
        return str(self.gpus).rpartition(":")[0]


@dataclass(frozen=True, slots=True)
class SitesFile:
    """A run file with its sites. Each site has its own table, with [launch] filled in."""

    name: str
    settings: Mapping[str, Any]
    """The other tables, for `run_file.parse`."""
    launch: LaunchTable
    syncer: SiteTable
    sites: tuple[SiteTable, ...]

    def run_file(self, M: int = 0, **service: object) -> SyncerSettings:
        """The run's settings. Unless the file sets it, M is as given, or the number of sites."""
        protocol = {"M": M or len(self.sites), **self.settings.get("protocol", {})}
        services = {**service, **self.settings.get("service", {})}
        return parse({**self.settings, "protocol": protocol, "service": services})


def sites_in(plain: Mapping[str, Any], name: str = "") -> SitesFile:
    """Check a file's tables. `name` is for a run that has none. Raises SettingsError."""
    left_out = {*TABLES, *_keys(prediction.Setup)}
    settings = {key: value for key, value in plain.items() if key not in left_out}
    tables = plain.get("site", [])
    if not isinstance(tables, list):
        raise SettingsError("[site]: write [[site]], once for each site")
    named = [("site", table) for table in tables]
    named += [(key, plain.get(key, {})) for key in ("launch", SYNCER, *SYNCER_TABLES)]
    for key, table in named:
        if not isinstance(table, Mapping):
            raise SettingsError(f"{key} = {table!r}: this has to be a table of settings")
    settings["run"] = {"run": name, **settings.get("run", {})}
    launch = from_table(LaunchTable, plain.get("launch", {}), "launch")
    syncer = _table(plain.get(SYNCER, {}), prediction.SyncerPlace, SYNCER, launch)
    for key in ("name", "count", "nodes", "command"):
        if key in plain.get(SYNCER, {}):
            raise SettingsError(f"[syncer] {key} is only for sites: remove it")

    if not tables:
        raise SettingsError('there are no sites: add a [[site]] with name = "a" and on = "here"')
    sites = []
    for table in tables:
        if "name" not in table or not table.get("on"):
            raise SettingsError('each [[site]] needs a name and a place, such as on = "ssh://box"')
        for key in ("address", "disk_gb"):
            if key in table:
                name = table["name"]
                raise SettingsError(f"site {name}: {key} belongs in [syncer]: move it there")
        site = _table(table, prediction.PredictedSite, f"site {table['name']}", launch)
        if not site.command:
            raise SettingsError(f"site {site.name} has nothing to run: set [launch] command")
        marks_in(site.command)  # raises for a wrong one
        for own_name in names_of(site.name, site.count):
            command = site.command.replace("{site}", own_name)
            sites.append(replace(site, name=own_name, command=command, count=1))
    names = [SYNCER, *(site.name for site in sites)]
    for taken in names:
        if names.count(taken) > 1:
            raise SettingsError(f"the name {taken!r} is taken: give each site its own")
    file = SitesFile(settings["run"]["run"], settings, launch, syncer, tuple(sites))
    file.run_file(price_per_hour=1.0)  # to check the rest. The real prices depend on the engines
    return file


def read_sites(path: Path, name: str) -> SitesFile:
    """Read a run file with its sites. See `sites_in`."""
    return read_with(path, lambda plain: sites_in(plain, name))


def read_settings(path: Path, name: str) -> SyncerSettings:
    """Read a run file with or without sites, for a syncer. Raises SettingsError."""
    return read_sites(path, name).run_file() if "site" in read_toml(path) else read_run_file(path)


def read_setup(path: Path) -> prediction.Setup:
    """Read a file for `atoll plan`: `params`, the [[site]] tables, [syncer], and a budget."""
    return read_with(path, lambda plain: prediction.setup_from(_for_prediction(plain)))


def _for_prediction(plain: Mapping[str, Any]) -> dict[str, Any]:
    """A file's tables without what only `atoll up` reads."""
    tables = plain.get("site")
    if not isinstance(tables, list):
        return dict(plain)
    if not any(isinstance(table, dict) and "on" in table for table in tables):
        return dict(plain)
    file = sites_in(plain, "plan")  # raises for keys that neither command knows

    def only(table: Mapping[str, Any], kind: type) -> dict[str, Any]:
        return {key: value for key, value in table.items() if key in _keys(kind)}

    sites = [
        only(table, prediction.PredictedSite) | {"name": name}
        for table in tables
        for name in names_of(table["name"], table.get("count", 1))
    ]
    if "params" not in plain or not all("step_s" in site for site in sites):
        raise SettingsError(
            "`atoll plan` needs the model's size and the sites' speed: add params = 1e9 at the "
            "top, and step_s = 2 and up_mbit_s = 100 to each [[site]], with your own figures"
        )
    run, length = file.settings["run"], {}
    if not {"tokens", "steps"} & plain.keys():
        length = {"tokens": run.get("budget_tokens", 0), "steps": run.get("budget_steps", 0)}
    syncer = only(plain.get(SYNCER, {}), prediction.SyncerPlace)
    return {**length, **only(plain, prediction.Setup), SYNCER: syncer, "site": sites}


def names_of(name: str, count: int) -> list[str]:
    """Names for several sites of one kind. The first keeps its name when more are added."""
    return [name, *(f"{name}-{number}" for number in range(2, count + 1))]


def _table(table: Mapping[str, Any], predicted: type, where: str, launch: LaunchTable) -> SiteTable:
    ignored = _keys(predicted) - _keys(SiteTable)
    common = {"command": launch.command, "setup": launch.setup, "image": launch.image}
    own = {key: value for key, value in table.items() if key not in ignored}
    found = from_table(SiteTable, common | own, where)
    for variable in (*launch.env, *found.env, *launch.secrets):
        if not _VARIABLE.fullmatch(variable):  # don't repeat it: it may include a secret's value
            raise SettingsError("secrets and env need names of variables, such as HF_TOKEN")
    is_spot = found.spot or table.get("interruptions_per_hour") or found.options.get("use_spot")
    command = f"{found.command} {found.args}".strip() if found.command else ""
    return replace(found, command=command, args="", env=launch.env | found.env, spot=bool(is_spot))


def _keys(kind: type) -> set[str]:
    return {key.name for key in fields(kind)}
