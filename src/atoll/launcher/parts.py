"""Turns a run file into the run's *parts*: the syncer and the sites, each ready to be started.

`atoll up` builds them in steps (`request.py`, `preparation.py`):

    syncer_table       completes the syncer's table in the run file, for the place chosen for it
    bare_parts         builds a `Part` from each table: its command, environment and so on
    routes_to_syncer   chooses how each site connects to the syncer
    with_keys          adds the invites and keys

A site reaches the syncer through the run's *store* (a bucket or shared folder), if there is one.
Otherwise it uses the address in [syncer], or else whatever the syncer's engine offers, such as an
SSH tunnel.

A *place* (`on` in the run file) is a machine or cluster, such as "ssh://me@box", and an *engine*
accesses it. `Places`, `in_parallel` and `naming_errors` help the whole launcher to call engines.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import tomli_w
from msgspec import structs

from atoll.common.protocol.addresses import Address, is_loopback, parse_address
from atoll.common.protocol.invite import Invite, invite_in, read_invite, text_of, write_invite
from atoll.common.protocol.passes import Role
from atoll.common.protocol.private import write_private
from atoll.common.protocol.site import KEEPS_OFF_HUB, MARKS, WAIT_FOR_OPTIMIZER
from atoll.common.store.places import is_bucket
from atoll.core.placeholders import NO_PLACEHOLDERS, divided
from atoll.core.settings import SettingsError
from atoll.launcher.atoll_package import brought_for
from atoll.launcher.config.run_file import read_run_file, to_plain
from atoll.launcher.config.run_folder import LOOPBACK, RunFolder
from atoll.launcher.config.sites import HERE, SitesFile, SiteTable
from atoll.launcher.engines import USE_BUCKET, Engine, engine_at
from atoll.launcher.engines.calls import EngineError, PartError
from atoll.launcher.node.part import Part, SshTunnel
from atoll.launcher.node.tunnel import new_key, public_key
from atoll.syncer.settings import SyncerSettings
from atoll.threads import thread_pool

MAX_PARALLEL_CALLS = 8
"""How many engines are called in parallel. An SSH server refuses more than ten logins at once."""
T = TypeVar("T")
R = TypeVar("R")


class Places:
    """The engines of a run, by place. Each is created when it is first needed."""

    def __init__(self, run: str, folder: RunFolder) -> None:
        self._run, self._folder = run, folder
        self._engines: dict[str, Engine] = {}

    def __getitem__(self, place: str) -> Engine:
        if place not in self._engines:
            self._engines[place] = engine_at(place, self._run, self._folder)
        return self._engines[place]

    def close(self) -> None:
        """Close the connections of all engines."""
        for engine in self._engines.values():
            engine.close()


def in_parallel(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Map `function` over `items` in threads. An error is only raised once all calls are over."""
    with thread_pool("engine", MAX_PARALLEL_CALLS) as threads:
        calls = [threads.submit(function, item) for item in items]
    return [call.result() for call in calls]


@contextmanager
def naming_errors(names: str, place: str) -> Iterator[None]:
    """Add the parts' names and their place to any EngineError that is raised in this context."""
    try:
        yield
    except EngineError as error:
        raise PartError(names, place, error) from error


def syncer_candidates(file: SitesFile, places: Places) -> list[SiteTable]:
    """The sites at whose places the syncer may run, the best first."""
    # Avoid spot machines, then the user's machine, which may be switched off. Prefer a place that
    # every site can reach through SSH.
    hosts = list(file.sites)
    has_store = bool(file.launch.at)
    if not has_store:  # the run's state would be lost with a spot machine's disk
        hosts = [site for site in hosts if not site.spot] or hosts
    hosts.sort(key=lambda site: (site.spot, site.on == HERE, not places[site.on].takes_tunnels))
    return hosts


def _host_site(place: str, file: SitesFile, places: Places) -> SiteTable | None:
    """The site whose environment a syncer at `place` shares, if there is one."""
    hosts = syncer_candidates(file, places)
    return next((site for site in hosts if places[site.on].syncer_on == place), None)


def syncer_table(file: SitesFile, places: Places, place: str) -> SiteTable:
    """The run file's [syncer] table, completed for `place`.

    Raises SettingsError if the run has no store, and the syncer's disk might not last.
    """
    engine = places[place]
    table = replace(file.syncer, on=place)
    host = _host_site(place, file, places)
    if host:
        # The syncer uses that site's environment, unless [syncer] has settings of its own. A value
        # that equals the one in [launch] was only inherited from there.
        table = replace(
            table,
            setup=host.setup if table.setup == file.launch.setup else table.setup,
            image=host.image if table.image == file.launch.image else table.image,
            folder=table.folder or host.folder,
            # On a fixed machine, unlike in a cluster, the syncer is preempted with the site.
            spot=table.spot or (host.spot and engine.is_always_paid),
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
    before = engine.read_syncer()
    # `brought` describes the copy of Atoll that is uploaded, and which Python runs that copy.
    if before is None or not (syncer.brought and before.brought):
        return syncer
    table = replace(syncer.table, setup=before.table.setup, folder=before.table.folder)
    return structs.replace(
        syncer, table=table, brought=structs.replace(syncer.brought, trainer=before.brought.trainer)
    )


def prices_of(file: SitesFile, places: Places) -> dict[str, object]:
    """The [service] settings with which the syncer computes what the run costs.

    A machine that is always paid for counts for the whole run. Any other site only counts while it
    takes part.
    """
    prices = {site.name: site.price_per_hour for site in file.sites if site.price_per_hour}
    machine_prices = {
        site.name: prices.pop(site.name)
        for site in file.sites
        if site.name in prices and places[site.on].is_always_paid
    }
    total = file.syncer.price_per_hour + sum(machine_prices.values())
    return {"price_per_hour": total, "machine_prices": machine_prices, "site_prices": prices}


def bare_parts(
    file: SitesFile, syncer: SiteTable, run: SyncerSettings, places: Places
) -> list[Part]:
    """The syncer followed by the sites, still without invites and secrets. Raises SettingsError."""
    syncer_part = _bare_part(file, syncer, run, places, is_syncer=True)
    sites = [_bare_part(file, site, run, places, is_syncer=False) for site in file.sites]
    return [syncer_part, *sites]


def _bare_part(
    file: SitesFile, table: SiteTable, run: SyncerSettings, places: Places, is_syncer: bool
) -> Part:
    """Build one part from its table in the run file. Raises SettingsError."""
    engine = places[table.on]
    for key in ("folder", "options"):
        if getattr(table, key) and key not in engine.supported_keys:
            raise SettingsError(f"{table.name}: `{key}` means nothing on {table.on}: remove it")
    is_here = table.on == HERE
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
        # Fill in placeholders such as {batch:8}, which is divided among the M sites.
        command, placeholders = divided(table.command, run.protocol.M)
        if placeholders != NO_PLACEHOLDERS:
            command = shlex.join(shlex.split(command))
            env[MARKS] = placeholders.to_text()  # tells the learner what was filled in

    atoll_copy = None  # in a container or on this machine, Atoll is installed already
    if engine.has_shell:
        atoll_copy = brought_for(training_command, is_bucket(file.launch.at))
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
        has_store=bool(file.launch.at),
        port=run.service.port,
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


def routes_to_syncer(
    syncer: Part, sites: list[Part], places: Places
) -> dict[str, Address | SshTunnel]:
    """How each site reaches the syncer, by the site's name. Empty if the run has a store."""
    if syncer.has_store:
        return {}
    routes: dict[str, Address | SshTunnel] = {}
    for part in sites:
        if syncer.table.address and part.table.on != syncer.table.on:
            routes[part.name] = parse_address(syncer.table.address)
            continue
        with naming_errors(part.name, part.table.on):
            routes[part.name] = places[syncer.table.on].route_to_syncer(
                syncer.port, places[part.table.on]
            )
    return routes


def with_keys(
    syncer: Part, sites: list[Part], routes: dict[str, Address | SshTunnel], engine: Engine
) -> list[Part]:
    """Give each site its own invite and route, and the syncer the run's keys and settings.

    `engine` is the syncer's engine. Returns the syncer followed by the sites.
    """
    folder = engine.folder
    invite = read_invite(folder.invite)
    tunnel_key = ""  # the private SSH key for all sites' tunnels; empty if none can be opened
    if engine.takes_tunnels and not syncer.has_store:
        if not folder.tunnel_key.exists():
            write_private(folder.tunnel_key, new_key().encode())
        tunnel_key = folder.tunnel_key.read_text()
    host = _listening_host(syncer, routes, engine)
    keyed = [_syncer_with_keys(syncer, folder, host, tunnel_key)]
    for site in sites:
        route = routes.get(site.name)
        site_invite = replace(invite, pass_=_own_invite(folder, site.name).pass_)
        if isinstance(route, Address):
            site_invite = replace(site_invite, addresses=(route,))
        tunnel = structs.replace(route, key=tunnel_key) if isinstance(route, SshTunnel) else None
        keyed.append(structs.replace(site, invite=text_of(site_invite).decode(), tunnel=tunnel))
    return [structs.replace(part, run_id=invite.run_id) for part in keyed]


def _listening_host(syncer: Part, routes: dict[str, Address | SshTunnel], engine: Engine) -> str:
    """The interface that the syncer listens on: loopback, unless sites connect directly."""
    is_in_cluster = not (engine.on == HERE or engine.takes_tunnels)
    has_remote_callers = any(
        isinstance(route, Address) and not is_loopback(route.host) for route in routes.values()
    )
    needs_open_port = bool(syncer.table.address) or is_in_cluster or has_remote_callers
    return "0.0.0.0" if needs_open_port and not syncer.has_store else LOOPBACK


def _syncer_with_keys(syncer: Part, folder: RunFolder, host: str, tunnel_key: str) -> Part:
    """Add the run's keys and settings to the syncer, and the public key of the sites' tunnels."""
    keys = (folder.invite, folder.secret, folder.certificate, folder.certificate_key)
    paths = (*keys, folder.earlier_account)
    files = {
        str(path.relative_to(folder.root)): path.read_text() for path in paths if path.exists()
    }
    run = read_run_file(folder.resolved).with_table("service", host=host)
    settings = tomli_w.dumps(to_plain(run))
    authorized = public_key(tunnel_key) if tunnel_key and not syncer.table.address else ""
    return structs.replace(syncer, public_key=authorized, settings=settings, files=files)


def with_relay(part: Part, port: int) -> Part:
    """Change a site to reach the syncer through the relay (`relay.py`), at this local port."""
    invite = replace(
        invite_in(part.invite.encode(), Path(part.name)), addresses=(Address(LOOPBACK, port),)
    )
    return structs.replace(part, invite=text_of(invite).decode(), tunnel=None, is_relayed=True)


def _own_invite(folder: RunFolder, name: str) -> Invite:
    """The invite that is only valid for the site `name`. It is created on first use."""
    path = folder.own_invite(name)
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        invite = read_invite(folder.invite)
        write_invite(path, invite.with_pass(folder.own_secret(), name, Role.TRUSTED))
    return read_invite(path)
