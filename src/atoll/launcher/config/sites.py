"""Reads the tables of a run file that say where to run: [launch], [syncer] and [[site]].

`atoll up` starts what these tables describe. They are split off before the syncer gets the run's
settings, so learners never see them.

The same file may have keys for `atoll plan` (`plan_file.py`), such as a site's speed. These are the
fields of the classes in `prediction_input`, and are ignored here. That module's `Amount` and
`Count` are a float and an int with bounds.

`plain` is a file's content as `tomllib` returns it.

The docstrings of the tables' fields are also the text of docs/reference/settings.md.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from atoll.common.store.places import checked_place
from atoll.core.placeholders import placeholders_in
from atoll.core.settings import MAX_ALONE_S, SettingsError
from atoll.launcher.config.run_file import SYNCER_TABLES, parse, read_run_file, read_toml, read_with
from atoll.launcher.config.ssh_command import read_place, ssh_options_in
from atoll.simulator import prediction_input
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.settings_tables import from_table

SYNCER = "syncer"
"""The syncer's name, and that of its table."""
HERE = "here"
"""The value of `on` that means the user's own machine."""
TABLES = ("launch", SYNCER, "site")
"""The tables that this module reads. The others, such as [run] and [protocol], have the settings
of the syncer program (`SYNCER_TABLES`). [syncer] isn't one of those: it only says where that runs.
"""
_SITE_NAME = r"\A(?=.{1,40}\Z)[A-Za-z0-9]+([_-][A-Za-z0-9]+)*\Z"
SiteName = Annotated[str, Meta(pattern=_SITE_NAME)]
"""Up to 40 letters and digits, with single `-` or `_` between them. So it can't be a path."""
is_site_name = re.compile(_SITE_NAME).match
_PLACE = r"\A(here|(ssh|slurm|k8s|ray|sky)://[^\s\x00-\x1f\x7f-\x9f]{0,4000})\Z"
Place = Annotated[str, Meta(pattern=_PLACE)]
"""One word without control codes. So it can be shown, and can't be an `ssh` command."""
is_place = re.compile(_PLACE).match
_GPUS = re.compile(r"([\w.-]+:)?[0-9]+")
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


@dataclass(frozen=True, slots=True)
class LaunchTable:
    """[launch]: what all sites have in common."""

    command: str = ""
    """The training command, run in the working folder. `{site}` is replaced by the site's name. The
    numbers in the placeholders `{batch:N}` and `{length:N}` are divided among the sites."""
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
    max_alone_s: prediction_input.Amount = MAX_ALONE_S
    """A site exits when the syncer hasn't answered for this long; 0: never."""
    standbys: bool = True
    """With `at`: whether the SSH machines take over if the syncer is lost. They then hold the
    run's keys."""
    notify: str = ""
    """Bash code that the run's machines run when a site or the syncer is lost, when the run is
    suspended or ends, and when a machine has nothing left to do."""
    wait_for_optimizer: bool = False
    """Don't stop a command that updates weights without a torch optimizer. Set this if those
    updates only prepare the model, and a torch optimizer trains it later."""


@dataclass(frozen=True, slots=True)
class SiteTable:
    """A [[site]] or [syncer] table. A key that is also in [launch] overrides the value there."""

    name: str = SYNCER
    """Up to 40 letters and digits, with `-` or `_` between them."""
    on: str = ""
    """Where to run, such as `"ssh://me@box"` or `"ssh -p 2222 me@box -i key"`. By default, the
    syncer runs where a site does."""
    count: prediction_input.Count = 1
    """How many identical sites to start. The second is called `NAME-2`."""
    nodes: prediction_input.Count = 1
    """How many machines train together as this one site."""
    gpus: int | str = 0
    """GPUs per node: `8`, or `"A100:8"`. On Kubernetes the kind is the node's label
    `nvidia.com/gpu.product`."""
    command: str = ""
    """Replaces the command in `[launch]`."""
    args: str = ""
    """Arguments to append to the command at this site, for example for a smaller batch."""
    setup: str = ""
    """Replaces the setup in `[launch]`. By default, the syncer uses the setup of the site on its
    machine."""
    image: str = ""
    """Replaces the image in `[launch]`. By default, the syncer uses the image of the site on its
    machine."""
    env: dict[str, str] = field(default_factory=dict)
    """Added to the variables in `[launch]`."""
    folder: str = ""
    """With SSH and Slurm: where to keep the site's files, instead of `~/.atoll`."""
    spot: bool = False
    """Whether the machine may be preempted and lose its disk. SkyPilot then rents a spot machine.
    """
    autoscales: bool = False
    """With Kubernetes and Ray: start even if no node has room yet, because the cluster adds
    nodes."""
    price_per_hour: prediction_input.Amount = 0.0
    """The hourly price of all of the site's nodes together."""
    options: dict[str, Any] = field(default_factory=dict)
    """Further options for the engine (SSH, Slurm, Kubernetes, ...) that `on` selects."""
    address: str = ""
    """Only in `[syncer]`: an open `HOST:PORT` at which the sites reach the syncer."""
    disk_gb: Annotated[int, Meta(ge=1)] = 100
    """Only in `[syncer]`: the size of the syncer's volume on Kubernetes."""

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
        """The requested GPU model, such as "A100"; empty if any model will do."""
        return str(self.gpus).rpartition(":")[0]


@dataclass(frozen=True, slots=True)
class SitesFile:
    """A parsed run file with its sites. Each site has its own table, with [launch] filled in."""

    name: str
    """The run's name."""
    settings: Mapping[str, Any]
    """The file's remaining tables, which `run_file.parse` turns into the syncer's settings."""
    launch: LaunchTable
    syncer: SiteTable
    sites: tuple[SiteTable, ...]
    ssh_options: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The options of the places that were written as `ssh` commands, by login."""

    @property
    def places(self) -> list[str]:
        """The places that the file names, each once."""
        return [*dict.fromkeys(table.on for table in (self.syncer, *self.sites) if table.on)]

    @property
    def store(self) -> str:
        """The run's location in a bucket or shared folder; empty if it is on the syncer's disk."""
        return store_of(self.name, self.launch.at)

    def syncer_settings(self, M: int = 0, **service: object) -> SyncerSettings:
        """Build the syncer's settings.

        `M` (the expected number of sites) and the [service] values are defaults, which the file
        overrides. Without `M`, the number of sites in the file is used.
        """
        protocol = {"M": M or len(self.sites), **self.settings.get("protocol", {})}
        services = {**service, **self.settings.get("service", {})}
        return parse({**self.settings, "protocol": protocol, "service": services})


def store_of(run: str, at: str) -> str:
    """The run's own folder in the bucket or shared folder `at`; empty if `at` is."""
    return f"{checked_place(at)}/{run}" if at else ""


def sites_in(plain: Mapping[str, Any], name: str = "") -> SitesFile:
    """Parse and validate a run file's tables. Raises SettingsError.

    `name` is the run's name, unless the file sets one.
    """
    plan_keys = field_names(prediction_input.Setup)  # the top-level keys for `atoll plan`
    left_out = {*TABLES, *plan_keys}
    settings = {key: value for key, value in plain.items() if key not in left_out}
    site_tables = plain.get("site", [])
    if not isinstance(site_tables, list):
        raise SettingsError("[site]: write [[site]], once for each site")
    _check_are_tables(plain, site_tables)
    settings["run"] = {"run": name, **settings.get("run", {})}  # `run` in [run] is the run's name
    launch = from_table(LaunchTable, plain.get("launch", {}), "launch")
    syncer = _site_table(plain.get(SYNCER, {}), prediction_input.SyncerPlace, SYNCER, launch)
    for key in ("name", "count", "nodes", "command"):
        if key in plain.get(SYNCER, {}):
            raise SettingsError(f"[syncer] {key} is only for sites: remove it")

    if not site_tables:
        raise SettingsError('there are no sites: add a [[site]] with name = "a" and on = "here"')
    sites = [site for table in site_tables for site in _sites_from(table, launch)]
    names = [SYNCER, *(site.name for site in sites)]
    for taken in names:
        if names.count(taken) > 1:
            raise SettingsError(f"the name {taken!r} is taken: give each site its own")
    tables = (plain.get(SYNCER, {}), *site_tables)
    ssh_options = ssh_options_in([read_place(table.get("on", "")) for table in tables])
    file = SitesFile(settings["run"]["run"], settings, launch, syncer, tuple(sites), ssh_options)
    # Build the syncer's settings, only to validate them. `max_cost` is refused without a price,
    # and the real prices aren't known yet, so pass a dummy.
    file.syncer_settings(price_per_hour=1.0)
    return file


def _check_are_tables(plain: Mapping[str, Any], site_tables: list[Any]) -> None:
    """Raise SettingsError if a table's name is used for a value, as in `launch = "x"`."""
    named = [("site", table) for table in site_tables]
    named += [(key, plain.get(key, {})) for key in ("launch", SYNCER, *SYNCER_TABLES)]
    for key, table in named:
        if not isinstance(table, Mapping):
            raise SettingsError(f"{key} = {table!r}: this has to be a table of settings")


def _sites_from(table: Mapping[str, Any], launch: LaunchTable) -> list[SiteTable]:
    """Validate one [[site]] table, and expand it into its `count` sites. Raises SettingsError."""
    if "name" not in table or not table.get("on"):
        raise SettingsError('each [[site]] needs a name and a place, such as on = "ssh://box"')
    for key in ("address", "disk_gb"):
        if key in table:
            raise SettingsError(f"site {table['name']}: {key} belongs in [syncer]: move it there")
    site = _site_table(table, prediction_input.PredictedSite, f"site {table['name']}", launch)
    if not site.command:
        raise SettingsError(f"site {site.name} has nothing to run: set [launch] command")
    placeholders_in(site.command)  # raises for an invalid placeholder
    return [
        replace(site, name=name, command=site.command.replace("{site}", name), count=1)
        for name in names_of(site.name, site.count)
    ]


def read_sites(path: Path, name: str) -> SitesFile:
    """Read a run file with its sites. `name` is the run's name, unless the file sets one."""
    return read_with(path, lambda plain: sites_in(plain, name))


def read_settings(path: Path, name: str) -> SyncerSettings:
    """Read a run file with or without sites, for a syncer. Raises SettingsError."""
    return (
        read_sites(path, name).syncer_settings()
        if "site" in read_toml(path)
        else read_run_file(path)
    )


def names_of(name: str, count: int) -> list[str]:
    """The names of `count` identical sites: `name`, `name-2`, `name-3` and so on.

    The first has no number, so that it keeps its name when `count` is raised.
    """
    return [name, *(f"{name}-{number}" for number in range(2, count + 1))]


def _site_table(
    table: Mapping[str, Any], plan_class: type, where: str, launch: LaunchTable
) -> SiteTable:
    """Parse a [[site]] or [syncer] table, and fill in the values from [launch].

    Keys that only the class `plan_class` has are for `atoll plan`, and are ignored. `where` names
    the table in error messages.
    """
    ignored = field_names(plan_class) - field_names(SiteTable)
    common = {"command": launch.command, "setup": launch.setup, "image": launch.image}
    own = {key: value for key, value in table.items() if key not in ignored}
    site = from_table(SiteTable, common | own, where)
    for variable in (*launch.env, *site.env, *launch.secrets):
        if not _VARIABLE.fullmatch(variable):  # don't repeat it: it may include a secret's value
            raise SettingsError("secrets and env need names of variables, such as HF_TOKEN")
    # Two other keys imply `spot`: `atoll plan`'s `interruptions_per_hour`, and SkyPilot's option.
    is_spot = site.spot or table.get("interruptions_per_hour") or site.options.get("use_spot")
    command = f"{site.command} {site.args}".strip() if site.command else ""
    place, _, args_after_place = read_place(site.on)
    if args_after_place:
        raise SettingsError(f"{where}: move {args_after_place!r} from `on` to `args`")
    env = launch.env | site.env
    return replace(site, on=place, command=command, args="", env=env, spot=bool(is_spot))


def field_names(kind: type) -> set[str]:
    """The keys that a table may have, given its dataclass."""
    return {key.name for key in fields(kind)}
