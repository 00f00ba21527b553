"""The launch record: all that `atoll up` remembers about a run on the user's computer.

It is one file in the run's folder, which is replaced atomically (`RunFolder.update`). The run's
machines have copies of some of its fields (`run_copy.py`), so the types here refuse a name that
could be a path, and a place that could be an option of `ssh`.
"""

from __future__ import annotations

import hashlib
import os
from typing import NamedTuple

import msgspec

from atoll.common.observe.account import Account
from atoll.common.protocol.passes import run_id_of_key
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.sites import Place, SiteName


class PartAt(NamedTuple):
    """Identifies a part at a place. After a move, one name may be found at two places."""

    name: SiteName
    place: Place


class LeftOff(msgspec.Struct, frozen=True):
    """A part whose place the user no longer names."""

    name: SiteName
    on: Place
    is_removed: bool = False
    """Whether the part has been stopped and removed from its place."""

    @property
    def part_at(self) -> PartAt:
        """The part's name and place."""
        return PartAt(self.name, self.on)


class Rescue(msgspec.Struct, frozen=True):
    """The proof that a run has gone on with new keys, after its log was lost.

    Only a holder of the old secret can make it, and anybody who knows the old ID can check it.
    """

    key: bytes
    """The public key of the old secret. The old ID is its hash."""
    signature: bytes
    """That key's signature of the new public key."""


class Relay(msgspec.Struct, frozen=True):
    """Which ports this computer forwards for sites that can't reach the syncer (`relay.py`)."""

    syncer_on: str
    """The syncer's place."""
    port: int
    """The local port that leads to the syncer, both on this machine and at each of `places`."""
    places: tuple[str, ...]
    """The places of the relayed sites."""
    commands: tuple[tuple[str, ...], ...]
    """The `ssh` commands that the relay keeps running."""


class Experiment(msgspec.Struct, frozen=True):
    """The fingerprint of what a run's sites execute. See `launcher/experiment.py`."""

    commands: dict[str, str]
    """Each site's training command, by the site's name."""
    variables: dict[str, dict[str, str]]
    """Each site's environment variables."""
    files: dict[str, str]
    """The SHA-256 digest of each code or config file, by its path."""
    setups: dict[str, str] = {}
    """Each site's setup command."""

    @property
    def digest(self) -> str:
        """One hash of all the files' paths and contents."""
        return hashlib.sha256(msgspec.json.encode(self.files, order="sorted")).hexdigest()[:16]

    def changes_since(self, earlier: Experiment) -> list[str]:
        """Describe each difference from `earlier`, such as "train.py was edited".

        Adding or removing sites is no change, unless all sites and all commands are new.
        """
        changes = []
        for name, command in self.commands.items():
            # A new site defaults to its current values, so that it compares as unchanged.
            if earlier.commands.get(name, command) != command:
                changes.append(f"the command was `{earlier.commands[name]}`, and is `{command}`")
            if earlier.variables.get(name, self.variables[name]) != self.variables[name]:
                changes.append(f"the env of {name} has changed")
            if earlier.setups.get(name, self.setups[name]) != self.setups[name]:
                changes.append("the setup has changed")
        all_sites_are_new = self.commands.keys().isdisjoint(earlier.commands)
        if all_sites_are_new and {*self.commands.values()}.isdisjoint(earlier.commands.values()):
            changes.append("all sites and their commands are new")
        for path, digest in earlier.files.items():
            if not os.path.exists(path):  # noqa: PTH110  # it doesn't raise for odd paths
                changes.append(f"{path} was deleted")
            elif self.files.get(path, digest) != digest:  # a file that no longer counts is ignored
                changes.append(f"{path} was edited")
        return list(dict.fromkeys(changes))  # without duplicates


class LaunchRecord(msgspec.Struct, frozen=True):
    """The contents of `up/launch.json`."""

    # The run's machines have copies of these, and another computer may have changed them.
    revision: int = 0
    """Rises with each `atoll up`, on any computer."""
    rescues: tuple[Rescue, ...] = ()
    parts: tuple[PartAt, ...] = ()
    """Where `atoll up` may have started the syncer and each site."""
    left_off: tuple[LeftOff, ...] = ()
    """The parts that the run no longer has, oldest first."""
    experiment: Experiment | None = None
    earlier_account: Account = Account()
    """The time and cost of the run that this one continues."""

    # These never leave this computer. A machine can only change its own `chosen_folders`.
    typed: Allowlist = Allowlist()
    chosen_folders: dict[str, dict[SiteName, str]] = {}
    """For each login, the parts that have a `folder` of the user's choice there."""
    relay: Relay | None = None
    earlier_model: str = ""
    """The folder of the model that this run continues, until the syncer has that model."""
    next_secret: str = ""
    """The secret for which the last of the `rescues` vouches, in case `keys/` doesn't have it."""
    is_adopted: bool = False
    """Whether this computer has learnt the run's ID from a machine, and didn't create the run."""
    has_run: bool = False
    """Whether a syncer has answered, so that the run may have a model."""
    was_fetched: bool = False
    """Whether `atoll down` has fetched the model, so that the syncer may be gone."""

    def __repr__(self) -> str:
        return f"LaunchRecord({self.revision})"  # without the secret

    @property
    def earlier_ids(self) -> list[str]:
        """The run's IDs before its rescues, oldest first."""
        return [run_id_of_key(rescue.key) for rescue in self.rescues]
