"""`atoll syncer`: start a run's syncer, or a standby that can take over.

The *syncer* is the run's coordinator: it merges the sites' updates into one model. A *standby* is a
second syncer that waits until the first one is gone. Sites find both through the run's *invite*, a
file with their addresses and a credential.

Before it starts the syncer (`syncer/main.py`), this module checks that the run file agrees with the
invite and, for a resumed run, with the saved settings. In a *shared* run (`RunFolder.is_shared`),
sites reach the syncer through a bucket or shared folder, so addresses and ports aren't checked.

                the run is new                          the run has started
    active      check the invite, save the settings     use the saved settings
    standby     an error, unless the run is shared      use the saved settings
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.headline import headline, next_step, summary_lines
from atoll.cli.output import ServedRun, log_to_stderr
from atoll.common.observe.status import Status, is_at_rest, load_status
from atoll.common.protocol import site
from atoll.common.protocol.addresses import parse_address, refuse_plain_listener
from atoll.common.store import StoreError
from atoll.common.syncer_client import fetch_status
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import invite_at
from atoll.launcher.config.resume import check_version, resume_run
from atoll.launcher.config.run_file import ignored_changes
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import read_settings
from atoll.syncer.settings import SyncerSettings
from atoll.syncer.standby import SILENCE_S


def syncer(
    run_file: ServedRun,
    directory: Annotated[
        Path | None, typer.Option("--dir", help="The run's folder. Default: the run file's folder.")
    ] = None,
    host: Annotated[
        str, typer.Option(help="Address to listen on. Default: as in the run file.")
    ] = "",
    standby: Annotated[
        bool,
        typer.Option("--standby", help="Wait, and take over when the first syncer is gone."),
    ] = False,
    port: Annotated[int, typer.Option(help="Port to listen on; 0 uses the run file's value.")] = 0,
    takeover_after: Annotated[
        float, typer.Option(metavar="S", help="Seconds of silence before a standby takes over.")
    ] = SILENCE_S,
    watch_stdin: Annotated[bool, typer.Option("--watch-stdin", hidden=True)] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines.")] = False,
) -> None:
    """Start a run's syncer.

    First prepare the run with `atoll init`. Sites need `run.invite` from the run's folder. To
    resume a run, start the syncer again with the same command.

    With --standby, this syncer waits until the active one stops or falls silent, and then takes
    over. For a run in a bucket, the standby only needs a copy of the run's folder. Otherwise both
    syncers need the same folder on a shared disk, and the run has to be prepared with
    `atoll init --standby HOST`.
    """
    site.tell_supervisor("joining")  # under `atoll up`, this makes it stop if its supervisor dies
    from atoll.launcher.config.syncer_options import syncer_options_for
    from atoll.syncer.main import STOPPED, SyncerProcess  # deferred: torch takes seconds

    log_to_stderr("info")
    if run_file.is_dir():
        run_file = _settings_file_in(RunFolder(run_file))
    check_version(RunFolder(directory or run_file.parent))  # first: old settings may be invalid
    settings = read_settings(run_file, run_file.stem)
    folder = _folder_of_run(run_file, directory or run_file.parent)
    if standby:
        settings = _prepare_standby(folder, settings, host, port)
    else:
        settings = _prepare_active(folder, settings, host, port, as_json)

    # A standby may start while the store is down, so don't ask the store whether the run is new.
    options = syncer_options_for(folder, new=not standby and folder.is_new)
    # Where `atoll up` has started this syncer, so that one from an earlier place can't take over.
    options = replace(options, placement=os.environ.get(site.PLACEMENT, ""))
    process = SyncerProcess(
        settings,
        options,
        speaks_json=as_json,
        takeover_after_s=takeover_after if standby else 0.0,
        watches_stdin=watch_stdin,
    )
    exit_code = process.run()

    status = Status()
    with suppress(StoreError):  # the exit code matters more than the summary
        status = load_status(folder.blobs())
    if is_at_rest(status) and not as_json:
        summary = summary_lines(status)
        lines = [f"run {settings.name!r} {headline(status)}", *summary, next_step(folder.root)]
        print(*lines, sep="\n", file=sys.stderr)
    elif exit_code == STOPPED and not (as_json or standby):  # a clean exit, before the run's end
        print(
            f"run {settings.name!r} isn't over: use the same command to resume it", file=sys.stderr
        )
    raise typer.Exit(exit_code)


def _prepare_active(
    folder: RunFolder, settings: SyncerSettings, host: str, port: int, as_json: bool
) -> SyncerSettings:
    """Begin or resume the run, and return the settings for a syncer that serves it right away.

    `host` and `port` are the command's options; "" and 0 mean that they weren't passed.
    """
    sites_connect_directly = not folder.is_shared
    if _has_started(folder):
        if sites_connect_directly and (host or port):  # it may listen at another address
            _refuse_second_syncer(folder)
        settings = _settings_on_resume(folder, settings)
    else:
        settings = _begin_run(
            folder, settings, host or settings.service.host, port or settings.service.port
        )
        print(f"run {settings.name!r} is starting; its invite is {folder.invite}", file=sys.stderr)
    if not as_json:
        print(f"to watch the run: atoll watch {folder.root} --open", file=sys.stderr)
    settings = _with_address(settings, host, port)
    if sites_connect_directly:
        _warn_if_port_differs(folder, settings.service.port)
    return settings


def _prepare_standby(
    folder: RunFolder, settings: SyncerSettings, host: str, port: int
) -> SyncerSettings:
    """Return the settings for a standby. `host` and `port` are as for `_prepare_active`."""
    if _has_started(folder):
        settings = _settings_on_resume(folder, settings)
    elif folder.is_shared:  # the standby's copy of the folder may predate the run's start
        settings = _begin_run(
            folder, settings, host or settings.service.host, port or settings.service.port
        )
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


def _settings_file_in(folder: RunFolder) -> Path:
    """The file with the syncer's settings, for a user who has passed the run's folder.

    `atoll up` adds settings that aren't in the run file, so its runs use the saved settings.
    """
    is_from_atoll_up = folder.places_file.exists()
    if is_from_atoll_up:
        return folder.resolved
    if not (folder.invite.exists() and folder.run_file.exists()):
        raise SettingsError(
            f"{folder.root} has no run file NAME.toml: use the run's own folder, or name the file"
        )
    return folder.run_file


def _folder_of_run(run_file: Path, directory: Path) -> RunFolder:
    """The run's folder. Raises SettingsError if `directory` isn't a run folder."""
    if RunFolder(directory).invite.exists():
        return RunFolder(directory)
    if RunFolder(run_file.parent).invite.exists():
        raise SettingsError(f"the run is in {run_file.parent}, not {directory}: remove --dir")
    raise SettingsError(
        f"there is no run in {directory}: prepare one with `atoll init FOLDER`, and use the run "
        "file there"
    )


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
