"""Chooses and checks the settings with which `atoll syncer` starts.

The *active* syncer serves the run right away, and a *standby* waits until the active one is gone.
A new run takes its settings from the run file, and saves them in the run's folder:

                the run is new                          the run has started
    active      check the invite, save the settings     use the saved settings
    standby     an error, unless the run is shared      use the saved settings

The *invite* is the file that tells sites the addresses of both syncers, so it has to agree with the
settings. In a *shared* run (`RunFolder.is_shared`), sites reach the syncer through a bucket or
shared folder instead, so addresses and ports aren't checked.
"""

from __future__ import annotations

import sys
from dataclasses import replace

from atoll.common.protocol.addresses import parse_address, refuse_plain_listener
from atoll.common.syncer_client import fetch_status
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.resume import resume_run
from atoll.launcher.config.run_file import ignored_changes
from atoll.launcher.config.run_folder import RunFolder
from atoll.syncer.settings import SyncerSettings


def prepare_active(
    folder: RunFolder, settings: SyncerSettings, host: str, port: int, as_json: bool
) -> SyncerSettings:
    """Begin or resume the run, and return the settings for a syncer that serves it right away.

    `host` and `port` are the command's options; "" and 0 mean that they weren't passed.
    """
    sites_connect_directly = not folder.is_shared
    if _has_started(folder):
        may_listen_elsewhere = bool(host or port)
        if sites_connect_directly and may_listen_elsewhere:
            _refuse_second_syncer(folder)
        settings = _settings_on_resume(folder, settings)
    else:
        settings = _begin_run(folder, settings, host, port)
        print(f"run {settings.name!r} is starting; its invite is {folder.invite}", file=sys.stderr)
    if not as_json:
        print(f"to watch the run: atoll watch {folder.root} --open", file=sys.stderr)
    settings = _with_address(settings, host, port)
    if sites_connect_directly:
        _warn_if_port_differs(folder, settings.service.port)
    return settings


def prepare_standby(
    folder: RunFolder, settings: SyncerSettings, host: str, port: int
) -> SyncerSettings:
    """Return the settings for a standby. `host` and `port` are as for `prepare_active`."""
    if _has_started(folder):
        settings = _settings_on_resume(folder, settings)
    elif folder.is_shared:  # the standby's copy of the folder may predate the run's start
        settings = _begin_run(folder, settings, host, port)
    else:
        raise SettingsError(
            f"no run has started in {folder.root}: start its syncer first, without --standby"
        )
    if not port and not folder.is_shared:
        port = _standby_port(settings)
    return _with_address(settings, host, port)


def _has_started(folder: RunFolder) -> bool:
    """Whether a syncer has saved the run's settings in this folder."""
    return folder.resolved.exists()


def _settings_on_resume(folder: RunFolder, requested: SyncerSettings) -> SyncerSettings:
    """Return the settings with which the run continues, and say which edits are ignored."""
    settings = resume_run(folder, requested)
    for sentence in ignored_changes(settings, requested):
        print(sentence, file=sys.stderr)
    return settings


def _with_address(settings: SyncerSettings, host: str, port: int) -> SyncerSettings:
    """The settings, with the address to listen on overridden by `host` and `port`, if given."""
    service = replace(
        settings.service, host=host or settings.service.host, port=port or settings.service.port
    )
    return replace(settings, service=service)


def _refuse_second_syncer(folder: RunFolder) -> None:
    """Raise SettingsError if a syncer is running.

    A second syncer at another address would take over the run, and the sites wouldn't find it.
    """
    invite = invite_at(folder.root)
    if fetch_status(invite):
        raise SettingsError(
            f"run {invite.run!r} already has a syncer: stop that one first, or add --standby"
        )


def _warn_if_port_differs(folder: RunFolder, port: int) -> None:
    """Warn if the invite doesn't have this port. Such a run only works with port forwarding."""
    addresses = invite_at(folder.invite).addresses
    if all(address.port != port for address in addresses):
        print(
            f"sites will look for the syncer at {addresses[0]}, as the invite says: forward "
            f"{addresses[0]} to port {port}, or restart with --port {addresses[0].port}",
            file=sys.stderr,
        )


def _standby_port(settings: SyncerSettings) -> int:
    """The port on which sites expect a standby."""
    service = settings.service
    if not service.standby:
        raise SettingsError(
            "sites wouldn't find this standby: prepare the run with `atoll init --standby "
            "HOST:PORT`, or pass --port if the first syncer's address will point to this machine"
        )
    return parse_address(service.standby).port


def _check_invite(folder: RunFolder, settings: SyncerSettings, host: str) -> None:
    """Check that the invite matches the run file. If only the port differs, update the invite."""
    invite, service = invite_at(folder.invite), settings.service
    if invite.run != settings.name:
        raise SettingsError(
            f"{folder.invite} is for run {invite.run!r}, but the run file says {settings.name!r}: "
            f'set run = "{invite.run}" there'
        )
    if not invite.has_tls:
        refuse_plain_listener(host)
    if invite.store:  # a shared run has no addresses to check
        return
    first, *others = invite.addresses
    if service.standby and parse_address(service.standby) not in others:
        raise SettingsError(
            f"{folder.invite} doesn't list the standby {service.standby}, so sites wouldn't "
            "find it: remove the standby from the run file, or prepare a new run with `atoll init "
            f"OTHER_FOLDER --standby {service.standby}`"
        )
    if service.port not in (0, first.port):
        first = replace(first, port=service.port)
        folder.replace_invite(replace(invite, addresses=(first, *others)))
        print(f"{folder.invite} now points to {first}: copy it to each site again", file=sys.stderr)


def _begin_run(folder: RunFolder, settings: SyncerSettings, host: str, port: int) -> SyncerSettings:
    """Check and save the settings of a new run. Returns them as saved."""
    from atoll.syncer.api.accept import listen  # deferred: importing torch takes seconds

    host, port = host or settings.service.host, port or settings.service.port
    _check_invite(folder, settings, host)
    settings = settings.with_table("service", host=host, port=port)
    if not port and not folder.is_shared:
        raise SettingsError(
            "service.port = 0: set a port in the run file, so sites can find the syncer"
        )
    try:
        # Fail now if the port is taken: once saved, the port can't be changed.
        listen(host, port).close()
    except OSError as error:
        raise SettingsError(str(error)) from error
    folder.save_settings(settings)
    return settings
