"""The SSH engine: runs each part of a run (the syncer or a site) on machines that `ssh` reaches.

The machines need Linux and Bash, but no root, and no open port besides SSH: sites reach a syncer
here through tunnels (`node/tunnel.py`). The base class, `ShellEngine`, uploads the parts' files.

A part's processes have the part's folder in their environment. That is how they are found again,
even if their parent was killed (`ssh.sh`). After a reboot, cron or systemd starts the part again
(`reboot.sh`).

`function_call("ssh.sh", "start_part", ...)` builds the Bash code that calls a function from one of
the scripts in `launcher/scripts/`. A `Shell` then runs that code on one machine.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from tempfile import NamedTemporaryFile

from msgspec.structs import replace

from atoll.common.protocol.addresses import Address, is_loopback
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import HERE, SYNCER
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import Leftover, folders_in, host_keys_in, server_in
from atoll.launcher.engines.calls import EngineError, call
from atoll.launcher.engines.gpus import Gpus, share_gpus
from atoll.launcher.engines.host_keys import known_lines, ssh_config_for
from atoll.launcher.engines.shell_engine import ShellEngine
from atoll.launcher.node.part import STOP_S, Part, PartState, SshTunnel
from atoll.launcher.node.tunnel import (
    SSH,
    WAIT_FOR_STDIN,
    Forward,
    authorized_line,
    forward_options,
)
from atoll.launcher.scripts import function_call, program


class Ssh(ShellEngine):
    """Runs parts on one machine, or on several as one site. `Engine` documents the methods."""

    is_always_paid = True  # the machines cost money even while they are idle
    loses_site_files = False
    takes_tunnels = True  # sites anywhere can reach a syncer here
    divides_gpus = True
    supported_keys = ("folder",)  # of the run file's engine-specific settings

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        """`on` is the place in the run file, such as "ssh://me@a,me@b". `run` names the run."""
        logins = on.partition("://")[2].split(",")
        # To `Shell`, an empty login means this machine. "?" makes it report an invalid login.
        super().__init__(on, run, folder, [login or "?" for login in logins])
        self.num_machines = len(logins)
        self._key_comment = f"atoll:{run}"
        """Ends the run's line in `authorized_keys`, so that `remove` can find that line."""

    def check(self, parts: Sequence[Part]) -> list[Part]:
        if any(part.table.nodes != len(self._shells) for part in parts):
            raise EngineError("name one machine for each node, as in ssh://me@a,me@b")
        gpus_of_nodes = [
            Gpus.listed_in(shell.run(program("list_gpus.sh"))) for shell in self._shells
        ]
        fewest_gpus = min(gpus_of_nodes, key=lambda gpus: len(gpus.names))
        return share_gpus(parts, fewest_gpus)  # all nodes get the same variables

    def prepare(self, part: Part, work: bytes | None) -> None:
        super().prepare(part, work)
        if part.public_key:  # only a syncer has one: it lets the sites open their tunnels
            line = authorized_line(part.public_key, part.port, self._key_comment)
            self._first_shell.run(function_call("ssh.sh", "authorize_key", line))

    def start(self, part: Part) -> None:
        # The stamp identifies the part's configuration. It is saved in the part's folder, so that a
        # later `atoll up` can tell whether the running part is outdated.
        has_several_nodes = len(self._shells) > 1
        master_address = self._server_host if has_several_nodes else ""
        for rank, shell in enumerate(self._shells):
            variables = (
                [f"NODE_RANK={rank}", f"MASTER_ADDR={master_address}"] if has_several_nodes else []
            )
            at_boot = function_call("reboot.sh", "enable_start_at_boot", part.stamp, *variables)
            now = function_call("ssh.sh", "start_part", part.stamp, *variables)
            shell.run(at_boot + now, part.name)

    def fetch_raw_states(self) -> dict[str, PartState]:
        found: dict[str, PartState] = {}
        for shell in self._shells:
            listing = shell.run(function_call("ssh.sh", "list_ssh_parts"))
            for name, state in folders_in(listing).items():
                # Use the first node's state, unless another node has ended: a site needs them all.
                if name not in found or (found[name].is_active and not state.is_active):
                    found[name] = state
        return found

    def stop(self, name: str) -> None:
        tell = function_call("ssh.sh", "ask_part_to_stop")
        wait = function_call("ssh.sh", "wait_then_kill_part", STOP_S)
        disable = function_call("reboot.sh", "disable_start_at_boot")
        for code in (tell, wait, disable):  # tell all nodes before waiting for any
            for shell in self._shells:
                shell.run(code, name, is_slow=code is wait)

    def remove(self, name: str) -> list[Leftover]:
        if name == SYNCER:
            line_pattern = f" {self._key_comment}$".replace(".", r"\.")  # a regular expression
            self._first_shell.run(function_call("ssh.sh", "revoke_keys", line_pattern))
        return super().remove(name)

    # ------------------------------------------------------------ hosting the syncer

    @cached_property
    def _server(self) -> tuple[str, int]:
        """The first machine's address and SSH port, as that machine sees them."""
        return server_in(self._first_shell.run('echo "$SSH_CONNECTION"'))

    @property
    def _server_host(self) -> str:
        host, _port = self._server
        return host

    @cached_property
    def _tunnel(self) -> SshTunnel:
        """How sites can log in to the first machine: the user, the routes and the host keys."""
        config = ssh_config_for(self._first_shell.ssh_args)
        # A route is a host and a port. The first is the route that the user's `ssh` takes. The
        # second is the machine's own address, for a site in the same private network.
        routes = dict.fromkeys([(config["hostname"], int(config["port"])), self._server])
        # The first route may lead through a gateway with its own keys, so accept those too.
        keys = host_keys_in(self._first_shell.run(function_call("ssh.sh", "print_host_keys")))
        keys |= self._accepted_keys(config)
        return SshTunnel(config["user"], tuple(routes), "\n".join(sorted(keys)))

    def _tunnel_for(self, site: Engine) -> SshTunnel:
        """The user's computer doesn't try the address that only the machine has reported."""
        routes = self._tunnel.routes
        return replace(self._tunnel, routes=routes[:1] if site.syncer_on == HERE else routes)

    def _accepted_keys(self, config: Mapping[str, str]) -> set[str]:
        """The host keys that the user's own `ssh` accepts. `config` is the output of `ssh -G`.

        This logs in once, so that `ssh` records the key, and then searches the known-hosts files.
        """
        user_files = config.get("userknownhostsfile", "")
        with NamedTemporaryFile() as new_file:
            # ssh adds a new key to the first file in this list. The user's own may be /dev/null.
            option = f"-oUserKnownHostsFile={new_file.name} {user_files}"
            call([*SSH, option, *self._first_shell.ssh_args, "true"])
            return host_keys_in(known_lines(config, new_file.name))

    def route_to_syncer(self, port: int, site: Engine) -> Address | SshTunnel:
        return Address(LOOPBACK, port) if site.on == self.on else self._tunnel_for(site)

    def is_reached_by(self, site: Engine) -> bool:
        # A site is on this very machine, or on a Slurm cluster with this machine as its login node.
        is_next_to_syncer = site.syncer_on == self.on
        return is_next_to_syncer or site.can_reach_ssh_server(self._tunnel_for(site))

    def forward_to_syncer(self, local_port: int, port: int) -> list[str]:
        return [
            *SSH,
            *forward_options(local_port, port),
            *self._first_shell.ssh_args,
            WAIT_FOR_STDIN,  # the remote command, which keeps the connection open
        ]

    @contextmanager
    def connect_to_syncer(self, port: int) -> Iterator[Address]:
        # Prefer the syncer's own port number, so that commands such as `atoll remove` can use the
        # tunnel too. With ssh://localhost, the syncer itself listens on that port.
        local_port = free_port() if is_loopback(self._server_host) else free_port(port)
        with Forward([self.forward_to_syncer(local_port, port)]):
            yield Address(LOOPBACK, local_port)
