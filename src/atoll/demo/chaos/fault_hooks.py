"""Changes how the launcher starts the syncer and the sites, so that faults can hit them.

The launcher calls each of these processes a *part*, and passes it through `FaultHooks.adapt`:

    every part     runs inside `victim.py`, which can simulate a full disk, a wrong clock or a lie
    every site     connects to the syncer through its own link of the proxy (`network.py`)
    a lying site   joins as a *guest*, which is a site that the syncer doesn't trust
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from atoll.common.protocol.addresses import Address
from atoll.common.protocol.invite import read_invite, text_of
from atoll.common.protocol.passes import Role
from atoll.demo.chaos.fault_file import TimedFault
from atoll.demo.chaos.kinds import KINDS
from atoll.demo.chaos.orders import victim_command
from atoll.launcher.config.ports import LOOPBACK
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.node.part import Part


@dataclass(frozen=True, slots=True)
class FaultHooks:
    """Prepares the parts of the run in `folder` for `faults`."""

    folder: RunFolder
    faults: Sequence[TimedFault]
    orders: Path
    """The folder with the files that tell processes to simulate a fault (see `orders.py`)."""
    proxy_ports: Mapping[str, int]
    """The port of each site's link, by the site's name."""

    def adapt(self, part: Part) -> Part:
        """Return the part to launch in place of `part`."""
        self.orders.mkdir(exist_ok=True)
        # The command begins with the words that start Atoll (`part.atoll`). Replace those.
        arguments = shlex.split(part.table.command)[len(part.atoll) :]
        command = shlex.join([*victim_command(self.orders, part.name), *arguments])
        table = replace(part.table, command=command)
        # With `healthy_s` = 0, the command is restarted however often it dies.
        part = msgspec.structs.replace(part, table=table, healthy_s=0.0)
        if part.is_syncer:
            return part
        return msgspec.structs.replace(part, invite=self._invite_through_proxy(part.name))

    def _invite_through_proxy(self, name: str) -> str:
        """The text of a site's invite, with its proxy port in place of the syncer's address."""
        invite = read_invite(self.folder.own_invite(name))
        liars = {fault.who for fault in self.faults if KINDS[fault.kind].group == "lie"}
        if name in liars:  # a pass with this role makes the site a guest
            invite = invite.with_pass(self.folder.own_secret(), name, Role.LEARNER)
        address = Address(LOOPBACK, self.proxy_ports[name])
        return text_of(replace(invite, addresses=(address,))).decode()
