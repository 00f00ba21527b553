"""`atoll init`: create a new run's folder, with its run file, certificates and invite.

This is for users who start the syncer (the run's coordinator) and each site themselves, instead of
using `atoll up`. The *run file* has the run's settings, and the *invite* is the file with which a
site finds and joins the run. Sites reach the syncer at an address or, with --at, through a *store*:
a bucket or shared folder. The run's folder is created completely or not at all.
"""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from atoll.cli.output import AsJson, print_json
from atoll.common.protocol import AccessError
from atoll.common.protocol.addresses import Address, as_ip_or_name, is_loopback, parse_address
from atoll.common.store.log.entries import checked_name
from atoll.common.store.places import checked_place
from atoll.core.settings import SettingsError
from atoll.launcher.config.new_folder import atomic_folder
from atoll.launcher.config.run_folder import RunFolder, run_file_name
from atoll.launcher.config.template import PORT, run_file_text

HOW_TO_JOIN = """
  atoll run --invite {invite} --name site-a -- YOUR TRAINING COMMAND

See docs/guides/trainer.md for existing trainers, and docs/guides/own-loop.md for your own loop."""


def init(
    directory: Annotated[
        Path, typer.Argument(help="A new folder. Its name becomes the run's name.")
    ],
    address: Annotated[
        str, typer.Option(help="HOST[:PORT] at which sites reach the syncer.")
    ] = f"127.0.0.1:{PORT}",
    num_sites: Annotated[
        int, typer.Option("--sites", "--learners", help="How many sites you expect.")
    ] = 2,
    tokens: Annotated[
        int,
        typer.Option(min=0, help="End after this many tokens."),
    ] = 0,
    steps: Annotated[
        int,
        typer.Option(
            min=0,
            help="End after this many optimizer steps, summed over sites. Default: "
            "the length in the trainers' configs.",
        ),
    ] = 0,
    at: Annotated[
        str,
        typer.Option(
            metavar="PLACE",
            help="Keep the run in a bucket, such as s3://NAME, or in a shared folder.",
        ),
    ] = "",
    standby: Annotated[
        str, typer.Option(help="HOST[:PORT] of a second syncer that can take over.")
    ] = "",
    recipe: Annotated[
        str, typer.Option(help="`paper` writes the settings of the Decoupled DiLoCo paper.")
    ] = "default",
    as_json: AsJson = False,
) -> None:
    """Prepare a run: run file, certificates, invite.

    This doesn't start or overwrite anything. It prints the commands to run next.
    """
    try:
        name = checked_name(directory.resolve().name)
    except ValueError as error:
        raise SettingsError(f"the folder's name becomes the run's name, but {error}") from None
    public = _parse_address_option(address, "--address")
    addresses = [public, *([_parse_address_option(standby, "--standby")] if standby else [])]
    standby_address = str(addresses[1]) if standby else ""
    store = f"{checked_place(at)}/{name}" if at else ""
    if store:  # sites only talk to the store, so the syncer needs no public address
        public, addresses = Address("127.0.0.1", 0), []
    with atomic_folder(directory, "`atoll init OTHER_FOLDER`") as new_folder:
        text = run_file_text(
            name,
            port=public.port,
            host=_listen_host(public),
            learners=num_sites,
            tokens=tokens,
            steps=steps,
            standby=standby_address,
            recipe=recipe,
        )
        (new_folder / run_file_name(name)).write_text(text, encoding="utf-8")
        try:
            RunFolder(new_folder).create_keys(name, addresses, _needs_tls(addresses), store)
        except AccessError as error:
            raise SettingsError(str(error)) from error
    _print_next_steps(directory, addresses, store, as_json)


def _parse_address_option(text: str, option: str) -> Address:
    """Parse HOST[:PORT]. The default port is `PORT`."""
    try:
        is_bare_ipv6 = text.count(":") > 1 and not text.startswith("[")
        if ":" not in text or is_bare_ipv6:
            as_ip_or_name(text)  # raises if the host is invalid
            return Address(text, PORT)
        return parse_address(text)
    except AccessError as error:
        raise SettingsError(f"{option}: {error}") from error


def _needs_tls(addresses: list[Address]) -> bool:
    return not all(is_loopback(address.host) for address in addresses)


def _listen_host(public: Address) -> str:
    """The address to listen on: all interfaces, unless only this machine has to reach it."""
    if is_loopback(public.host):
        return public.host
    return "::" if ":" in public.host else "0.0.0.0"


def _print_next_steps(directory: Path, addresses: list[Address], store: str, as_json: bool) -> None:
    """Print the commands that start the run.

    `addresses` has the syncer's address and then the standby's, if any. With a store it is empty.
    """
    name = directory.resolve().name
    folder, run_file = str(directory), str(directory / run_file_name(name))
    invite = str(RunFolder(directory).invite)
    has_tls = _needs_tls(addresses)
    # With TLS, sites are on other machines, and use a copy of the invite in their own folder.
    site_invite = store or (RunFolder(directory).invite.name if has_tls else invite)
    commands = {
        "syncer": ["atoll", "syncer", folder],
        "watch": ["atoll", "watch", folder],
        "export": ["atoll", "export", folder, "--out", f"{folder}-model"],
    }
    has_standby = len(addresses) > 1
    if has_standby or store:
        commands["standby"] = [*commands["syncer"], "--standby"]
    lines = {step: shlex.join(words) for step, words in commands.items()}
    if as_json:
        document = {"command": "init", "run": name, "run_file": run_file, "invite": invite}
        address = store or str(addresses[0])
        print_json({**document, "address": address, "tls": has_tls, "next": lines})
        return
    print(f"run {name!r} is ready in {folder}")
    print(f"  {run_file}  the settings: check them before you start")
    print(f"  {invite}  lets any site join: keep it private")
    if store:
        print(f"\nStart the syncer on any machine that can reach {store}:\n\n  {lines['syncer']}")
        print(f"\nA second machine with a copy of {folder} can take over if the first one dies:")
        print(f"\n  {lines['standby']}")
        intro = "The invite is stored there too, so anyone with access can join"
    else:
        print(f"  (`atoll invite {folder} NAME` writes a revocable invite for one site)")
        print(f"\nStart the syncer on the machine at {addresses[0]}:\n\n  {lines['syncer']}")
        if has_standby:
            print(
                f"\nStart the standby on the machine at {addresses[1]}, using the same shared disk:"
            )
            print(f"\n  {lines['standby']}")
        intro = "Copy the invite to each site"
    print(f"\n{intro}. Start your training, with a different name at each site:")
    print(HOW_TO_JOIN.format(invite=site_invite))
    if addresses and is_loopback(addresses[0].host):
        print(
            f"\nOnly this machine can reach {addresses[0]}. "
            "To let other machines join, use --address HOST"
        )
    print(f"\nWatch the run, and save the model:\n\n  {lines['watch']}\n  {lines['export']}")
