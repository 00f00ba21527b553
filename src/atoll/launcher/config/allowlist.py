"""What the user has typed on this computer, which is all that Atoll contacts.

The user's computer can log in to every machine of a run, and any of those may be compromised. So a
record from a machine can suggest a place, a store or an address to the user, but never add one.

`Allowlist.allows` decides. There are two ways to a connection, and both ask it: a place is reached
through an engine, which only `engine_at` creates, and a store or an address through an invite,
which passes `Allowlist.checked`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from shlex import quote
from typing import Literal

import msgspec

from atoll.common.protocol.addresses import Address, parse_address
from atoll.common.protocol.invite import Invite
from atoll.core.settings import SettingsError
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.config.sites import HERE, SitesFile
from atoll.launcher.config.ssh_command import PlaceText, ssh_options_in

Kind = Literal["place", "store", "address"]


class UntypedStoreError(SettingsError):
    """A record names a store that the user hasn't typed."""

    def __init__(self, store: str) -> None:
        self.option = f"--at {quote(store.rpartition('/')[0])}"
        super().__init__(
            f"the run is in a store. If that is yours, add it to this command: {self.option}"
        )


class Allowlist(msgspec.Struct, frozen=True):
    """The places, stores and addresses from the user's commands and run files, for one run."""

    targets: frozenset[tuple[Kind, str]] = frozenset()
    ssh_options: dict[str, tuple[str, ...]] = {}
    """The options of pasted `ssh` commands, by login, such as "me@box:22"."""

    @classmethod
    def of_options(cls, sites: Iterable[PlaceText], store: str = "") -> Allowlist:
        """What the options --site and --at name."""
        sites = list(sites)
        places = {on for site in sites for on in (site.place, syncer_place_beside(site.place))}
        targets: list[tuple[Kind, str]] = [("place", place) for place in places]
        if store:
            targets.append(("store", store))
        return cls(frozenset(targets), ssh_options_in(sites))

    @classmethod
    def of_file(cls, file: SitesFile) -> Allowlist:
        """What a run file names."""
        targets = set(cls.of_options(map(PlaceText, file.places), file.store).targets)
        if file.syncer.address:
            targets.add(("address", str(parse_address(file.syncer.address))))
        return cls(frozenset(targets), dict(file.ssh_options))

    def __or__(self, newer: Allowlist) -> Allowlist:
        return Allowlist(self.targets | newer.targets, self.ssh_options | newer.ssh_options)

    def allows(self, kind: Kind, target: str) -> bool:
        """Whether this may be contacted. The user's own computer always may."""
        return (kind, target) in self.targets or (kind, target) == ("place", HERE)

    def checked(self, invite: Invite) -> Invite:
        """The invite, with nothing in it that the user hasn't typed. Raises UntypedStoreError.

        Any other address becomes the port on this computer at which a tunnel to the syncer begins.
        """
        if invite.store:
            if not self.allows("store", invite.store):
                raise UntypedStoreError(invite.store)
            return replace(invite, addresses=())
        first = invite.addresses[0]
        is_typed = self.allows("address", str(first))
        return replace(invite, addresses=(first if is_typed else Address(LOOPBACK, first.port),))


def syncer_place_beside(place: str) -> str:
    """The machine for a syncer that accompanies a site: the first of several SSH machines, or a
    Slurm cluster's login node, since a Slurm job has a time limit and no fixed address.
    """
    kind, _, target = place.partition("://")
    if kind == "slurm":
        login = target.partition("/")[0]
        return f"ssh://{login}" if login else HERE
    return place.partition(",")[0] if kind == "ssh" else place


def site_options_for(places: Iterable[str]) -> str:
    """The options with which the user would add these places to a command."""
    return " ".join(f"--site {quote(place)}" for place in dict.fromkeys(places))
