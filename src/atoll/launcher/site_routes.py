"""Makes sure that each site can reach the syncer before `atoll up` starts the site.

A site normally connects to the syncer directly, or through an SSH tunnel of its own. If a firewall
blocks that, the site is switched to the *relay*: a process on the user's machine that forwards the
site's traffic (`relay.py`).

A *part* is the syncer or a site. Its *place* (`part.table.on`) is the machine or cluster where it
runs, and `places[place]` is the *engine* that accesses it. The relay serves whole places.
"""

from __future__ import annotations

from collections.abc import Callable

from atoll.common.protocol.site import PROBE_FAILED
from atoll.launcher.collected_errors import Announcer, CollectedErrors
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import Part
from atoll.launcher.part_access import with_relay
from atoll.launcher.places import Places, naming_errors
from atoll.launcher.relay import end_relay, set_relay, start_relay
from atoll.launcher.request import LaunchRequest


class SiteRoutes:
    """Tests the sites' connections, and replaces the sites in `known.parts` that need the relay."""

    def __init__(
        self,
        request: LaunchRequest,
        places: Places,
        known: KnownRun,
        say: Announcer,
        errors: CollectedErrors,
        upload: Callable[[list[Part]], None],
    ) -> None:
        """`known` has the run's parts and its last status. `upload` sends changed parts to their
        machines, and adds any failure to `errors`. Call `restore_relay` first, and then `connect`.
        """
        self._request = request
        self._folder = request.folder
        self._places = places
        self._known = known
        self._say = say
        self._errors = errors
        self._upload = upload

    def restore_relay(self) -> None:
        """Keep using the relay for the places that an earlier `atoll up` has switched to it.

        Otherwise their sites would look changed, and be restarted. If the syncer has moved, the
        relay is ended, because the sites may be able to reach its new place.
        """
        relay = self._folder.record.relay
        if relay is None:
            return
        parts = self._known.parts
        has_syncer_moved = relay.syncer_on != parts[SYNCER].table.on
        used_places = {part.table.on for part in parts.values()}
        still_relayed = [place for place in relay.places if place in used_places]
        if still_relayed and not has_syncer_moved:
            self._relay_places(still_relayed)
        else:
            end_relay(self._folder)

    def connect(self, sites: list[Part]) -> list[Part]:
        """Make sure that `sites` can reach the syncer, which must be running. Raises EngineError.

        Sites that the syncer reports as missing are tested too, since their route may have broken.
        Returns the parts to start or restart: `sites`, and any others that now use the relay.
        """
        known = self._known
        to_start = {part.name for part in sites}
        start_relay(self._folder)  # does nothing unless `restore_relay` has kept a relay
        missing = known.status.get("missing", ())
        to_test = [name for name in known.sites if name in to_start or name in missing]
        failed = self._errors.try_all(self._test_connection, to_test)
        if failed and self._may_relay_help():
            self._errors.clear()
            switched = self._switch_to_relay(failed)
            self._errors.try_all(self._test_connection, failed)
            to_start |= {part.name for part in switched}
        self._errors.raise_if_any()
        return [part for part in known.parts.values() if part.name in to_start]

    def _test_connection(self, name: str) -> None:
        """Test a site's connection to the syncer, from the site's machine."""
        part = self._known.parts[name]
        with naming_errors(name, part.table.on):
            self._places[part.table.on].probe(part)

    def _may_relay_help(self) -> bool:
        """Whether all collected errors are failed connection tests, and a relay is possible."""
        syncer = self._known.parts[SYNCER]
        if syncer.has_store or syncer.table.address:
            return False  # the user has chosen how sites connect: through a bucket, or an address
        # The relay has to reach the syncer itself: on this machine, or through an SSH tunnel.
        can_forward = syncer.table.on == HERE or self._places[syncer.table.on].takes_tunnels
        return can_forward and all(error.exit_code == PROBE_FAILED for error in self._errors.errors)

    def _switch_to_relay(self, names: list[str]) -> list[Part]:
        """Add these sites' places to the relay. Returns all sites whose route has changed."""
        known = self._known
        already_relayed = [name for name, part in known.parts.items() if part.is_relayed]
        places = {known.parts[name].table.on for name in (*already_relayed, *names)}
        self._relay_places(sorted(places))
        start_relay(self._folder)
        relayed = [part for part in known.parts.values() if part.is_relayed]
        switched = [part for part in relayed if part.name not in already_relayed]
        self._upload(switched)  # their invites now have the relay's address
        return switched

    def _relay_places(self, places: list[str]) -> None:
        """Configure the relay for exactly these places, and point their sites' invites at it."""
        parts = self._known.parts
        port = set_relay(self._folder, parts[SYNCER], places, self._places).port
        for name, part in parts.items():
            if part.table.on in places and not (part.is_syncer or part.is_relayed):
                self._known.put_parts([with_relay(part, port)])
                how_to_repeat = self._request.repeat  # such as "repeat this command"
                self._say(
                    name,
                    "can't reach the syncer, so it connects through this machine, which has to "
                    f"stay on. After a reboot, {how_to_repeat}",
                )
