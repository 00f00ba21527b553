"""From a run file to the parts of a run: where the syncer goes, and how each site reaches it.

A site reaches the syncer through the run's store, if there is one. Otherwise it uses the address in
[syncer], or else whatever the syncer's engine offers, such as an SSH tunnel.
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

import msgspec
import tomli_w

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

NUM_CALLS = 8
"""How many engines are called at once. An SSH server turns away more than ten logins."""
T = TypeVar("T")
R = TypeVar("R")


class Places:
    """The engines of a run, by place. Each is made when it is first needed."""

    def __init__(self, run: str, folder: RunFolder) -> None:
        self._run, self._folder = run, folder
        self._engines: dict[str, Engine] = {}

    def __getitem__(self, on: str) -> Engine:
        if on not in self._engines:
            self._engines[on] = engine_at(on, self._run, self._folder)
        return self._engines[on]

    def close(self) -> None:
        """Close them all."""
        for engine in self._engines.values():
            engine.close()


def in_parallel(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call a function for all items in threads. An error is raised once all calls are over."""
    with thread_pool("engine", NUM_CALLS) as threads:
        calls = [threads.submit(function, item) for item in items]
    return [call.result() for call in calls]


@contextmanager
def about(names: str, on: str) -> Iterator[None]:
    """Make the errors in this context name the site."""
    try:
        yield
    except EngineError as error:
        raise PartError(names, on, error) from error


def hosts_for_syncer(file: SitesFile, places: Places) -> list[SiteTable]:
    """The sites with which the syncer may go, the best first."""
    # This machine comes last, as it may be switched off.
    hosts = [site for site in file.sites if file.launch.at or not site.spot] or list(file.sites)
    hosts.sort(key=lambda site: (site.spot, site.on == HERE, not places[site.on].takes_tunnels))
    return hosts


def _host_at(on: str, file: SitesFile, places: Places) -> SiteTable | None:
    hosts = hosts_for_syncer(file, places)
    return next((site for site in hosts if places[site.on].syncer_on == on), None)


def syncer_table(file: SitesFile, places: Places, on: str) -> SiteTable:
    """The table of a syncer at this place. Raises SettingsError."""
    table, host = replace(file.syncer, on=on), _host_at(on, file, places)
    if host:
        # It needs Atoll installed in the same way as that site.
        setup = host.setup if table.setup == file.launch.setup else table.setup
        image = host.image if table.image == file.launch.image else table.image
        table = replace(table, setup=setup, image=image, folder=table.folder or host.folder)
        table = replace(table, spot=table.spot or (host.spot and places[on].is_always_paid))
        table = replace(table, options=table.options or places[on].syncer_options(host.options))
    if not file.launch.at and (table.spot or not places[on].has_lasting_disk):
        raise SettingsError(
            f"the syncer ({on}) may lose its machine, and the run's log with it: {USE_BUCKET}, "
            "or set [syncer] on to a machine that stays"
        )
    return table


def set_up_as_before(syncer: Part, engine: Engine) -> Part:
    """For a syncer that stays where the site was whose environment it uses."""
    before = engine.read_syncer()
    if before is None or not (syncer.brought and before.brought):
        return syncer
    table = replace(syncer.table, setup=before.table.setup, folder=before.table.folder)
    return _with(syncer, table=table, brought=_with(syncer.brought, trainer=before.brought.trainer))


def prices_of(file: SitesFile, places: Places) -> dict[str, object]:
    """The settings with which the syncer counts what the machines cost."""
    prices = {site.name: site.price_per_hour for site in file.sites if site.price_per_hour}
    always = {
        site.name: prices.pop(site.name)
        for site in file.sites
        if site.name in prices and places[site.on].is_always_paid
    }
    total = file.syncer.price_per_hour + sum(always.values())
    return {"price_per_hour": total, "machine_prices": always, "site_prices": prices}


def bare_parts(
    file: SitesFile, syncer: SiteTable, run: SyncerSettings, places: Places
) -> list[Part]:
    """The syncer and the sites, still without invites and secrets. Raises SettingsError."""
    parts = []
    for table in (syncer, *file.sites):
        engine = places[table.on]
        for key in ("folder", "options"):
            if getattr(table, key) and key not in engine.supported_keys:
                raise SettingsError(f"{table.name}: `{key}` means nothing on {table.on}: remove it")
        is_here, env = table.on == HERE, dict(table.env)
        if table in file.sites[1:]:
            env[KEEPS_OFF_HUB] = "1"
        if file.launch.wait_for_optimizer:
            env[WAIT_FOR_OPTIMIZER] = "1"
        command, marks = divided("" if table is syncer else table.command, run.protocol.M)
        if marks != NO_PLACEHOLDERS:
            command, env[MARKS] = shlex.join(shlex.split(command)), marks.to_text()
        atoll = (sys.executable, "-P", "-m", "atoll") if is_here else ("atoll",)
        trainer = (_host_at(table.on, file, places) if table is syncer else table) or SiteTable()
        brought = (
            brought_for(trainer.command, is_bucket(file.launch.at)) if engine.has_shell else None
        )
        table = replace(
            table,
            command=shlex.join([*atoll, "syncer"]) if table is syncer else command,
            nodes=max(table.nodes, engine.num_machines),
            image=table.image if "image" in engine.supported_keys else "",
            folder=str(engine.folder.root.absolute()) if is_here else table.folder,
            env=env,
            price_per_hour=0.0,  # a new price shouldn't restart a site
        )
        part = Part(file.name, table, file.launch.max_alone_s, bool(file.launch.at))
        part = _with(part, port=run.service.port, atoll=atoll, brought=brought)
        program, *words = shlex.split(part.table.command) or [""]
        if table.nodes > 1 and Path(program).name.startswith("python") and "-m" not in words:
            raise SettingsError(
                f"{table.name} has {table.nodes} nodes, which would each train alone: start the "
                "script with `torchrun` instead of `python`. It needs no options"
            )
        parts.append(part)
    return parts


def secrets_of(file: SitesFile) -> dict[str, str]:
    """The values of the secrets. Raises SettingsError if this machine lacks one."""
    for name in file.launch.secrets:
        if not os.environ.get(name):
            raise SettingsError(
                f"all sites need the secret {name}, but it isn't set here: export {name}=..."
            )
    return {name: os.environ[name] for name in file.launch.secrets}


def ways_of(parts: list[Part], places: Places) -> dict[str, Address | SshTunnel]:
    """How each site reaches the syncer, which is the first part. Empty if the run has a store."""
    syncer, *sites = parts
    if syncer.has_store:
        return {}
    ways: dict[str, Address | SshTunnel] = {}
    for part in sites:
        if syncer.table.address and part.table.on != syncer.table.on:
            ways[part.name] = parse_address(syncer.table.address)
            continue
        with about(part.name, part.table.on):
            ways[part.name] = places[syncer.table.on].route_to_syncer(
                syncer.port, places[part.table.on]
            )
    return ways


def with_keys(
    parts: list[Part], ways: dict[str, Address | SshTunnel], engine: Engine
) -> list[Part]:
    """Give each site an invite of its own, and the syncer its keys. `engine` is the syncer's."""
    syncer, folder = parts[0], engine.folder
    invite = read_invite(folder.invite)
    key = ""
    if engine.takes_tunnels and not syncer.has_store:
        if not folder.tunnel_key.exists():
            write_private(folder.tunnel_key, new_key().encode())
        key = folder.tunnel_key.read_text()
    is_in_cluster = not (engine.on == HERE or engine.takes_tunnels)
    has_callers = any(
        isinstance(way, Address) and not is_loopback(way.host) for way in ways.values()
    )
    is_open = bool(syncer.table.address) or is_in_cluster or has_callers
    host = "0.0.0.0" if is_open and not syncer.has_store else LOOPBACK
    keys = (folder.invite, folder.secret, folder.certificate, folder.certificate_key)
    paths = (*keys, folder.earlier_account)
    files = {
        str(path.relative_to(folder.root)): path.read_text() for path in paths if path.exists()
    }
    run = read_run_file(folder.resolved).with_table("service", host=host)
    settings = tomli_w.dumps(to_plain(run))
    lent = public_key(key) if key and not syncer.table.address else ""
    found = [_with(syncer, public_key=lent, settings=settings, files=files)]
    for part in parts[1:]:
        own, way = replace(invite, pass_=_own_invite(folder, part.name).pass_), ways.get(part.name)
        if isinstance(way, Address):
            own = replace(own, addresses=(way,))
        tunnel = msgspec.structs.replace(way, key=key) if isinstance(way, SshTunnel) else None
        found.append(_with(part, invite=text_of(own).decode(), tunnel=tunnel))
    return [_with(part, run_id=invite.run_id) for part in found]


def relayed(part: Part, port: int) -> Part:
    """A site that reaches the syncer through the relay, at this port of its own machine."""
    invite = replace(
        invite_in(part.invite.encode(), Path(part.name)), addresses=(Address(LOOPBACK, port),)
    )
    return _with(part, invite=text_of(invite).decode(), tunnel=None, is_relayed=True)


def _own_invite(folder: RunFolder, name: str) -> Invite:
    path = folder.own_invite(name)
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        invite = read_invite(folder.invite)
        write_invite(path, invite.with_pass(folder.own_secret(), name, Role.TRUSTED))
    return read_invite(path)


_with = msgspec.structs.replace
