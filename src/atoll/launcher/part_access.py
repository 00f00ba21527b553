"""Gives each site what it needs to reach the syncer: a route, an invite, and perhaps an SSH key.

A *part* is the syncer or a site. `parts.py` builds them without any of these. `part.table` is its
table in the run file, in which `on` is its *place*: a machine or cluster. An *engine* accesses one
place. A site's *invite* holds the syncer's address and the site's *pass* (its credentials), and its
*route* is the first that applies:

    if                                          the site uses
    the run has a bucket or shared folder       that *store*, and needs no route
    [syncer] has an address, at another place   that address
    otherwise                                   what the syncer's engine offers, such as a tunnel

If a site turns out not to reach the syncer, `site_routes.py` changes its route with `with_relay`.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import tomli_w
from msgspec import structs

from atoll.common.protocol.addresses import Address, is_loopback, parse_address
from atoll.common.protocol.invite import Invite, invite_in, read_invite, text_of, write_invite
from atoll.common.protocol.passes import Role
from atoll.common.protocol.private import write_private
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.config.run_file import read_run_file, to_plain
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE
from atoll.launcher.engines import Engine
from atoll.launcher.node.part import Part, SshTunnel
from atoll.launcher.node.tunnel import new_key, public_key
from atoll.launcher.places import Places, naming_errors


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


def with_credentials(
    syncer: Part, sites: list[Part], routes: dict[str, Address | SshTunnel], engine: Engine
) -> list[Part]:
    """Give each site its own invite and route, and the syncer the run's keys and settings.

    `engine` is the syncer's engine. Returns the syncer followed by the sites.
    """
    folder = engine.folder  # the run's folder on this machine
    run_invite = read_invite(folder.invite)
    may_have_tunnels = engine.takes_tunnels and not syncer.has_store
    tunnel_key = _private_tunnel_key(folder) if may_have_tunnels else ""
    host = _listening_host(syncer, routes, engine)
    parts = [_syncer_with_credentials(syncer, folder, host, tunnel_key)]
    for site in sites:
        route = routes.get(site.name)
        # Take only the pass from the site's saved invite, and the rest from the run's current one.
        site_invite = replace(run_invite, pass_=_saved_site_invite(folder, site.name).pass_)
        tunnel = None
        if isinstance(route, Address):
            site_invite = replace(site_invite, addresses=(route,))
        elif isinstance(route, SshTunnel):
            tunnel = structs.replace(route, key=tunnel_key)
        parts.append(structs.replace(site, invite=text_of(site_invite).decode(), tunnel=tunnel))
    return [structs.replace(part, run_id=run_invite.run_id) for part in parts]


def _private_tunnel_key(folder: RunFolder) -> str:
    """The SSH key with which all sites open their tunnels. It is created on first use."""
    if not folder.tunnel_key.exists():
        write_private(folder.tunnel_key, new_key().encode())
    return folder.tunnel_key.read_text()


def _listening_host(syncer: Part, routes: dict[str, Address | SshTunnel], engine: Engine) -> str:
    """The interface that the syncer listens on: loopback, unless sites connect directly."""
    if syncer.has_store:  # no site connects to it
        return LOOPBACK
    # Loopback is only of use on the user's own machine, or where sites can tunnel to it over SSH.
    can_use_loopback = engine.on == HERE or engine.takes_tunnels
    has_remote_callers = any(
        isinstance(route, Address) and not is_loopback(route.host) for route in routes.values()
    )
    needs_open_port = bool(syncer.table.address) or not can_use_loopback or has_remote_callers
    return "0.0.0.0" if needs_open_port else LOOPBACK


def _syncer_with_credentials(syncer: Part, folder: RunFolder, host: str, tunnel_key: str) -> Part:
    """Add the run's keys and settings to the syncer, and the public key of the sites' tunnels.

    `host` is the interface to listen on. `tunnel_key` is empty if no tunnels can be opened.
    """
    keys = (folder.invite, folder.secret, folder.certificate, folder.certificate_key)
    files = {str(path.relative_to(folder.root)): path.read_text() for path in keys if path.exists()}
    all_settings = read_run_file(folder.resolved).with_table("service", host=host)
    settings_toml = tomli_w.dumps(to_plain(all_settings))
    # With an address of its own, the syncer is reached without tunnels.
    authorized = public_key(tunnel_key) if tunnel_key and not syncer.table.address else ""
    syncer = structs.replace(syncer, earlier_account=folder.record.earlier_account)
    return structs.replace(syncer, public_key=authorized, settings=settings_toml, files=files)


def with_relay(part: Part, port: int) -> Part:
    """Change a site to reach the syncer through the relay (`relay.py`), at this local port."""
    invite = invite_in(part.invite.encode(), Path(part.name))  # parses the invite's text
    invite = replace(invite, addresses=(Address(LOOPBACK, port),))
    return structs.replace(part, invite=text_of(invite).decode(), tunnel=None, is_relayed=True)


def _saved_site_invite(folder: RunFolder, name: str) -> Invite:
    """The invite that is only valid for the site `name`. It is created on first use."""
    path = folder.own_invite(name)
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        invite = read_invite(folder.invite)
        write_invite(path, invite.with_pass(folder.own_secret(), name, Role.TRUSTED))
    return read_invite(path)
