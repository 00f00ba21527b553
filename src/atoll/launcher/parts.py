"""Turns a run file into the run's *parts*: the syncer and the sites, each ready to be started.

`atoll up` builds them in steps (`request.py`, `preparation.py`):

    syncer_candidates   ranks the sites beside which the syncer may run
    syncer_table        completes the run file's [syncer] table, for the place chosen for it
    bare_parts          builds a `Part` from each table: its command, environment and so on

`part_access.py` then adds the invites and keys. `prices_of` and `read_secrets` read two more inputs
for the parts from the run file, and `with_earlier_setup` adjusts a syncer that outlives its site.

A *place* (`on` in the run file) is a machine or cluster, such as "ssh://me@box", and
`places[place]` is the *engine* that accesses it. A run's *store* (`at` in [launch]) is a bucket or
shared folder. Without one, the run's *log* (its state, with the model) is on the syncer's disk.
"""

from __future__ import annotations

import os
import shlex
import sys
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from atoll.common.protocol.site import KEEPS_OFF_HUB, MARKS, WAIT_FOR_OPTIMIZER
from atoll.common.store.places import is_bucket
from atoll.core.placeholders import NO_PLACEHOLDERS, fill_placeholders
from atoll.core.settings import SettingsError
from atoll.launcher.atoll_package import atoll_copy_for
from atoll.launcher.config.sites import HERE, SitesFile, SiteTable
from atoll.launcher.engines import USE_BUCKET, Engine
from atoll.launcher.node.part import Part
from atoll.launcher.places import Places
from atoll.syncer.settings import SyncerSettings


def syncer_candidates(file: SitesFile, places: Places) -> list[SiteTable]:
    """The sites at whose places the syncer may run, the best first."""

    def drawbacks(site: SiteTable) -> tuple[bool, bool, bool]:
        """What speaks against the site's place, the most serious first."""
        may_be_switched_off = site.on == HERE  # the user's own machine
        is_reachable_by_ssh = places[site.on].takes_tunnels
        return site.spot, may_be_switched_off, not is_reachable_by_ssh

    hosts = list(file.sites)
    has_store = bool(file.launch.at)
    if not has_store:  # the run's state would be lost with a spot machine's disk
        hosts = [site for site in hosts if not site.spot] or hosts
    return sorted(hosts, key=drawbacks)


def _host_site(place: str, file: SitesFile, places: Places) -> SiteTable | None:
    """The site whose environment a syncer at `place` shares, if there is one."""
    for site in syncer_candidates(file, places):
        # Where a syncer beside this site would run. For a Slurm cluster, that is its login node.
        beside_site = places[site.on].syncer_on
        if beside_site == place:
            return site
    return None


def syncer_table(file: SitesFile, places: Places, place: str) -> SiteTable:
    """The run file's [syncer] table, completed for `place`.

    Raises SettingsError if the run has no store, and the syncer's disk might not last.
    """
    engine = places[place]
    table = replace(file.syncer, on=place)
    host = _host_site(place, file, places)
    if host:
        # Machines that are always paid for are fixed ones, so the two share a machine there.
        is_preempted_with_host = host.spot and engine.is_always_paid
        # The syncer uses that site's environment, unless [syncer] has settings of its own. A value
        # that equals the one in [launch] was only inherited from there.
        table = replace(
            table,
            setup=host.setup if table.setup == file.launch.setup else table.setup,
            image=host.image if table.image == file.launch.image else table.image,
            folder=table.folder or host.folder,
            spot=table.spot or is_preempted_with_host,
            options=table.options or engine.syncer_options(host.options),
        )
    has_store = bool(file.launch.at)
    if not has_store and (table.spot or not engine.can_keep_run_log):
        raise SettingsError(
            f"the syncer ({place}) may lose its machine, and the run's log with it: {USE_BUCKET}, "
            "or set [syncer] on to a machine that stays"
        )
    return table


def with_earlier_setup(syncer: Part, engine: Engine) -> Part:
    """Give a syncer the setup command, folder and Python that it was last started with.

    This is for a syncer that stays on a machine whose site was removed from the run file. It had
    borrowed that site's environment.
    """
    earlier = engine.read_syncer()
    atoll_copy = syncer.brought  # None if the machine has its own Atoll, so that none is uploaded
    if earlier is None or atoll_copy is None or earlier.brought is None:
        return syncer
    table = replace(syncer.table, setup=earlier.table.setup, folder=earlier.table.folder)
    earlier_python = earlier.brought.trainer  # how to find the Python that runs the copy
    atoll_copy = structs.replace(atoll_copy, trainer=earlier_python)
    return structs.replace(syncer, table=table, brought=atoll_copy)


def prices_of(file: SitesFile, places: Places) -> dict[str, object]:
    """The [service] settings with which the syncer computes what the run costs.

    A machine that is always paid for counts for the whole run. Any other site only counts while it
    takes part.
    """
    machine_prices: dict[str, float] = {}
    site_prices: dict[str, float] = {}
    for site in file.sites:
        if site.price_per_hour:
            prices = machine_prices if places[site.on].is_always_paid else site_prices
            prices[site.name] = site.price_per_hour
    always_paid_per_hour = file.syncer.price_per_hour + sum(machine_prices.values())
    return {
        "price_per_hour": always_paid_per_hour,
        "machine_prices": machine_prices,
        "site_prices": site_prices,
    }


def bare_parts(
    file: SitesFile, syncer: SiteTable, settings: SyncerSettings, places: Places
) -> list[Part]:
    """The syncer followed by the sites, still without invites and secrets. Raises SettingsError."""
    syncer_part = _bare_part(file, syncer, settings, places, is_syncer=True)
    sites = [_bare_part(file, site, settings, places, is_syncer=False) for site in file.sites]
    return [syncer_part, *sites]


def _bare_part(
    file: SitesFile, table: SiteTable, settings: SyncerSettings, places: Places, is_syncer: bool
) -> Part:
    """Build one part from its table in the run file. Raises SettingsError."""
    engine = places[table.on]
    for key in ("folder", "options"):
        if getattr(table, key) and key not in engine.supported_keys:
            raise SettingsError(f"{table.name}: `{key}` means nothing on {table.on}: remove it")
    is_here = table.on == HERE
    # -P keeps modules in the user's working folder from hiding those that Atoll imports.
    atoll_command = (sys.executable, "-P", "-m", "atoll") if is_here else ("atoll",)
    env = dict(table.env)
    if table in file.sites[1:]:  # only the first site may push to the Hugging Face Hub
        env[KEEPS_OFF_HUB] = "1"
    if file.launch.wait_for_optimizer:
        env[WAIT_FOR_OPTIMIZER] = "1"

    if is_syncer:
        command = shlex.join([*atoll_command, "syncer"])
        # The syncer borrows the Python of a site on its machine, if there is one.
        host = _host_site(table.on, file, places)
        training_command = host.command if host else ""
    else:
        training_command = table.command
        # Fill in placeholders such as {batch:8}, which is divided among the sites.
        num_expected_sites = settings.protocol.M
        command, placeholders = fill_placeholders(table.command, num_expected_sites)
        if placeholders != NO_PLACEHOLDERS:
            command = shlex.join(shlex.split(command))  # normalizes the quoting
            env[MARKS] = placeholders.to_text()  # tells the learner what was filled in

    atoll_copy = None  # in a container or on this machine, Atoll is installed already
    if engine.has_shell:  # Atoll logs in to the machine, and uploads a copy of itself
        uses_bucket = is_bucket(file.launch.at)
        atoll_copy = atoll_copy_for(training_command, uses_bucket)
    table = replace(
        table,
        command=command,
        nodes=max(table.nodes, engine.num_machines),
        image=table.image if "image" in engine.supported_keys else "",
        folder=str(engine.folder.root.absolute()) if is_here else table.folder,
        env=env,
        price_per_hour=0.0,  # a new price shouldn't restart a site
    )
    _refuse_python_on_several_nodes(table)
    return Part(
        run=file.name,
        table=table,
        max_alone_s=file.launch.max_alone_s,
        notify=file.launch.notify,
        has_store=bool(file.launch.at),
        port=settings.service.port,
        atoll=atoll_command,
        brought=atoll_copy,
    )


def _refuse_python_on_several_nodes(table: SiteTable) -> None:
    """Raise SettingsError for `python train.py` on several nodes. `python -m` may be torchrun."""
    program, *words = shlex.split(table.command) or [""]
    if table.nodes > 1 and Path(program).name.startswith("python") and "-m" not in words:
        raise SettingsError(
            f"{table.name} has {table.nodes} nodes, which would each train alone: start the "
            "script with `torchrun` instead of `python`. It needs no options"
        )


def read_secrets(file: SitesFile) -> dict[str, str]:
    """Read the run's secrets from the environment. Raises SettingsError if one is unset."""
    for name in file.launch.secrets:
        if not os.environ.get(name):
            raise SettingsError(
                f"all sites need the secret {name}, but it isn't set here: export {name}=..."
            )
    return {name: os.environ[name] for name in file.launch.secrets}
