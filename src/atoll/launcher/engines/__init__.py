"""Engines start, poll and stop a run's processes for `atoll up`, with the user's own tools.

A *part* is the syncer or one site (`node/part.py`). A *place* is where parts run. Each kind of
place has a subclass of `Engine`, in the module with its name:

    here                          this machine
    ssh://me@box                  a machine that `ssh` reaches; with commas, several as one site
    slurm://me@login/PARTITION    through a login node, or directly: slurm:///PARTITION
    k8s://CONTEXT/NAMESPACE       either may be left out
    ray://HEAD                    or ray://auto on a machine of the cluster
    sky://CLOUD/REGION            either may be left out

`atoll up` calls `check`, `prepare` and `start`, and then polls `states`. `atoll down` calls `stop`
and `remove`. Once started, a part needs nothing from the machine that started it. An engine finds a
run's parts again by the run's name, and all of its methods are safe to repeat.
"""

from __future__ import annotations

import importlib
import re
import zlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import ClassVar

from atoll.common.protocol.addresses import Address
from atoll.core.settings import SettingsError
from atoll.launcher.config.allowlist import site_options_for, syncer_place_beside
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import is_place
from atoll.launcher.engines.answers import Leftover, checked_states, parsing, syncer_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.part_files import PartFiles
from atoll.launcher.node.part import Part, PartState, SshTunnel
from atoll.launcher.node.start_files import script_of

ENGINES = {
    "here": "Here",
    "ssh": "Ssh",
    "slurm": "Slurm",
    "k8s": "Kubernetes",
    "ray": "Ray",
    "sky": "Sky",
}
"""Maps each kind of place to the name of its class. Modules are imported on demand."""
USE_BUCKET = 'keep the run in a bucket, with --at s3://NAME or [launch] at = "s3://NAME"'
"""The advice in errors if a place can't host a syncer that has no bucket."""


class Engine(ABC):
    """Manages the parts of one run at one place. Methods raise EngineError.

    The class variables describe how the place's machines differ from others. In these docstrings,
    "here" is the engine's place, and "this machine" is the user's, on which `atoll up` runs.
    """

    poll_s: ClassVar[float] = 3.0
    """The minimum time between two calls of `states`, so that a shared cluster isn't burdened."""
    is_always_paid: ClassVar[bool] = False
    """Whether the machines cost money even while no part runs on them."""
    loses_site_files: ClassVar[bool] = True
    """Whether the files that a site writes in its working folder are lost when the site ends."""
    can_keep_run_log: ClassVar[bool] = True
    """Whether a syncer can keep the run's log (its durable state) on a disk here, and find it
    after a restart."""
    sees_folders: ClassVar[bool] = True
    """Whether the machines can mount a folder that other places also see."""
    takes_tunnels: ClassVar[bool] = False
    """Whether sites at any place can reach a syncer here, through SSH."""
    has_shell: ClassVar[bool] = False
    """Whether Atoll logs in to the machines, and uploads a copy of itself to them."""
    divides_gpus: ClassVar[bool] = False
    """Whether sites share machines, whose GPUs Atoll divides among them (`gpus.py`)."""
    supported_keys: ClassVar[tuple[str, ...]] = ()
    """Which of the settings `folder`, `image` and `options` this engine supports."""

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        self.on = on
        """The place, such as "ssh://me@box"."""
        self.run = run
        """The run's name."""
        self.folder = folder
        """The run's folder on this machine."""
        self.target = on.partition("://")[2]
        """The place without its kind, such as "me@box"."""
        self.num_machines = 1
        """How many machines the place names: 2 for "ssh://me@a,me@b"."""
        self.syncer_on = syncer_place_beside(on)
        """Where to run a syncer that accompanies a site here. For Slurm, that is the login node."""

    @property
    def ssh_destinations(self) -> list[list[str]]:
        """The arguments of `ssh` for each machine that Atoll logs in to."""
        return []

    @abstractmethod
    def check(self, parts: Sequence[Part]) -> list[Part]:
        """Check that these parts can run here. Returns them, perhaps with GPUs assigned."""

    def render(self, part: Part) -> str:
        """What `start` submits, for people to read. It contains no secret."""
        return script_of(part)

    @abstractmethod
    def prepare(self, part: Part, work: bytes | None) -> None:
        """Upload the part's files, without starting it.

        `work` is the user's packed working folder. With None, the part keeps its earlier copy.
        """

    def copy_command(self, folder: str) -> str:
        """A command with which the user can download `folder`; empty if there is none."""
        return ""

    def probe(self, part: Part) -> None:  # noqa: B027  # most engines can't check this
        """Check that a prepared site will reach the syncer, if that can be known in advance."""

    @abstractmethod
    def start(self, part: Part) -> None:
        """Start a prepared part that isn't active."""

    def states(self) -> dict[str, PartState]:
        """The state of each part here whose run has this name, even if it is only prepared."""
        states = self.fetch_raw_states()
        with parsing("a list of parts"):
            return checked_states(states)

    @abstractmethod
    def fetch_raw_states(self) -> dict[str, PartState]:
        """Ask the place for the parts' states. They are untrusted, so `states` validates them."""

    @abstractmethod
    def logs(self, name: str, num_lines: int) -> str:
        """The last lines that the part with this name has printed."""

    def files(self, name: str) -> list[PartFiles]:
        """Access to a part's folder on each of its machines.

        Empty if the files are on this machine already, or if this engine can't download them.
        """
        return []

    @abstractmethod
    def stop(self, name: str) -> None:
        """Tell a part to stop, and wait until it has. Its files stay."""

    @abstractmethod
    def remove(self, name: str) -> list[Leftover]:
        """Remove what Atoll has made for a stopped part, and return where other files are left."""

    def leave_run_copy(self, name: str, raw: bytes) -> None:  # noqa: B027  # it needs a shell
        """Put a copy of the run's folder (`config/run_copy.py`) into a prepared part's folder."""

    def read_run_copies(self) -> dict[str, bytes]:
        """The copies that `leave_run_copy` has left here, by the part's name, still unchecked."""
        return {}

    def locked(self) -> AbstractContextManager[None]:
        """A context in which no other `atoll up` can lock this run here, from any machine."""
        return nullcontext()

    def keep_packages(self, name: str) -> str:
        """Before `remove`, set aside the packages that were installed for a part, for its next
        `prepare`. Returns their folder; empty if there are none.
        """
        return ""

    # ------------------------------------------------------------ hosting the syncer
    # The defaults describe a place whose syncer can only be reached through a bucket or a shared
    # folder. An engine overrides the methods for the other ways that it supports:
    #
    #     from              to                 method                 returns
    #     a site anywhere   a syncer here      route_to_syncer        an address or a tunnel
    #     a site anywhere   a syncer here      is_reached_by          whether that would work
    #     a site here       an SSH server      can_reach_ssh_server   whether that would work
    #     a site here       this machine       forwards_from_sites    commands to keep running
    #     this machine      a syncer here      forward_to_syncer      a command to keep running
    #     this machine      a syncer here      connect_to_syncer      an address, in a context

    def syncer_options(self, site_options: dict[str, object]) -> dict[str, object]:
        """The `options` that a syncer inherits from the site that it accompanies."""
        return {}

    def read_syncer(self) -> Part | None:
        """The syncer's `Part` as it was prepared here; None if it can't be read back."""
        raw = self.fetch_syncer_json()
        return syncer_in(raw, self.run) if raw else None

    def fetch_syncer_json(self) -> bytes | None:
        """The contents of the syncer's `part.json`, if any. `read_syncer` validates them."""
        return None

    def route_to_syncer(self, port: int, site: Engine) -> Address | SshTunnel:
        """How a site at the place `site` connects to a syncer here that listens on `port`.

        Only for runs without a store, that is, without a bucket or a shared folder.
        """
        raise EngineError(f"sites on {site.on} can't reach a syncer on {self.on}: {USE_BUCKET}")

    def is_reached_by(self, site: Engine) -> bool:
        """Whether a site at the place `site` could reach a syncer here. Needs no setup."""
        return True

    def can_reach_ssh_server(self, tunnel: SshTunnel) -> bool:
        """Whether this place gets an answer from the tunnel's SSH server. True if unknown."""
        return True

    def forward_to_syncer(self, local_port: int, port: int) -> list[str]:
        """A command that forwards this machine's `local_port` to a syncer here."""
        raise EngineError(f"a syncer on {self.on} can't be reached through this machine")

    def forwards_from_sites(self, port: int) -> list[list[str]]:
        """Commands that forward `port` on the machines here to `port` on this machine.

        With these, the user's machine can relay the sites' traffic (`launcher/relay.py`).
        """
        return []

    def connect_to_syncer(self, port: int) -> AbstractContextManager[Address]:
        """A context manager that gives this machine an address for a syncer that runs here."""
        raise EngineError(f"a syncer on {self.on} has no fixed address: {USE_BUCKET}")

    def close(self) -> None:  # noqa: B027  # most engines hold nothing
        """Close the engine's connections."""


def kind_of(on: str) -> str:
    """The kind of a place: "ssh" for "ssh://me@box". Raises SettingsError if `on` is invalid."""
    kind, separator, _ = on.partition("://")
    if not separator and kind not in ENGINES:
        raise SettingsError(f"{on!r} isn't a place: for a machine with SSH, write ssh://{on}")
    if not is_place(on):
        raise SettingsError(
            f"{on!r} isn't a place: write here, ssh://me@box, slurm://me@login/PARTITION, "
            "k8s://CONTEXT/NAMESPACE, ray://HEAD or sky://CLOUD/REGION"
        )
    return kind


def engine_class(on: str) -> type[Engine]:
    """The class of a place's engine. Raises SettingsError."""
    kind = kind_of(on)
    engine: type[Engine] = getattr(importlib.import_module(f"{__name__}.{kind}"), ENGINES[kind])
    return engine


def engine_at(on: str, run: str, folder: RunFolder) -> Engine:
    """Create the engine for a place, without contacting the place yet.

    Raises EngineError unless the user has typed the place, and SettingsError for a typo.
    """
    if not folder.allowlist.allows("place", on):
        raise EngineError(f"{on} isn't contacted unless you add {site_options_for([on])}")
    return engine_class(on)(on, run, folder)


def label_of(text: str, longest: int = 63) -> str:
    """Convert a name to a valid DNS label, which every engine accepts.

    If the name has to change, a checksum is appended, so that different names stay different:
    "reef" stays "reef", but "My_Run" becomes "my-run-" and eight hex digits.
    """
    plain = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    if plain == text and len(text) <= longest:
        return text
    suffix = f"-{zlib.crc32(text.encode()):08x}"
    return plain[: longest - len(suffix)].rstrip("-") + suffix
