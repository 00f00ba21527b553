"""An engine starts the parts of a run at one place, by calling the user's own tools.

    here                          this machine
    ssh://me@box                  a machine that `ssh` reaches; with commas, several as one site
    slurm://me@login/PARTITION    through a login node, or directly: slurm:///PARTITION
    k8s://CONTEXT/NAMESPACE       either may be left out
    ray://HEAD                    or ray://auto on a machine of the cluster
    sky://CLOUD/REGION            either may be left out

Once started, a part needs nothing from the machine that started it. An engine keeps no state here:
it finds a run's parts by the run's name. All of its methods are safe to repeat.
"""

from __future__ import annotations

import importlib
import re
import zlib
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import ClassVar

from atoll.common.protocol.addresses import Address
from atoll.core.settings import SettingsError
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.engines.answers import Leftover, checked_states, syncer_in
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.engines.part_files import PartFiles
from atoll.launcher.node.part import Part, PartState, SshTunnel, script_of

ENGINES = {
    "here": "Here",
    "ssh": "Ssh",
    "slurm": "Slurm",
    "k8s": "Kubernetes",
    "ray": "Ray",
    "sky": "Sky",
}
"""The class in each engine's module."""
USE_BUCKET = 'keep the run in a bucket, with --at s3://NAME or [launch] at = "s3://NAME"'


class Engine(ABC):
    """One place, and one run's parts there. Methods raise EngineError."""

    poll_s: ClassVar[float] = 3.0
    """The least time between two calls of `states`, so that we don't burden a shared cluster."""
    is_always_paid: ClassVar[bool] = False
    """Whether its machines cost money even while no part runs on them."""
    loses_files: ClassVar[bool] = True
    """Whether the files that a site writes in its working folder end with its job."""
    has_lasting_disk: ClassVar[bool] = True
    """Whether a syncer finds the run's log again when it is restarted."""
    sees_folders: ClassVar[bool] = True
    """Whether its machines can share a folder with others."""
    takes_tunnels: ClassVar[bool] = False
    """Whether sites at any place can reach a syncer here, through SSH."""
    has_shell: ClassVar[bool] = False
    """Whether we log in to its machines, and bring Atoll along."""
    divides_gpus: ClassVar[bool] = False
    """Whether its sites share machines, whose GPUs Atoll divides among them (`cards.py`)."""
    supported_keys: ClassVar[tuple[str, ...]] = ()
    """Which of `folder`, `image` and `options` mean something here."""

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        self.on, self.run, self.folder = on, run, folder
        self.target = on.partition("://")[2]
        self.num_machines = 1
        """How many machines the place itself names."""
        self.syncer_on = on
        """The place for the syncer of a site that is here."""

    @abstractmethod
    def check(self, parts: Sequence[Part]) -> list[Part]:
        """Check that these parts can run here. Returns them, perhaps with GPUs assigned."""

    def render(self, part: Part) -> str:
        """What `start` submits, for people to read. It contains no secret."""
        return script_of(part)

    @abstractmethod
    def prepare(self, part: Part, work: bytes | None) -> None:
        """Bring the part's files here, without starting it. None keeps the old working folder."""

    def copy_command(self, folder: str) -> str:
        """A command with which the user gets a folder from here; empty if there is none."""
        return ""

    def probe(self, part: Part) -> None:  # noqa: B027  # most engines can't
        """Check that a prepared site will reach the syncer, if that can be known in advance."""

    @abstractmethod
    def start(self, part: Part) -> None:
        """Start a prepared part that isn't active."""

    def states(self) -> dict[str, PartState]:
        """The parts here with the run's name, including those that are only prepared."""
        return checked_states(self.unchecked_states())

    @abstractmethod
    def unchecked_states(self) -> dict[str, PartState]:
        """The same, as the place reports them."""

    @abstractmethod
    def logs(self, name: str, num_lines: int) -> str:
        """The end of what a part has printed."""

    def files(self, name: str) -> list[PartFiles]:
        """A part's folder on each of its machines, if that has to be downloaded, and can be."""
        return []

    @abstractmethod
    def stop(self, name: str) -> None:
        """Tell a part to stop, and wait until it has. Its files stay."""

    @abstractmethod
    def remove(self, name: str) -> list[Leftover]:
        """Remove what Atoll has made for a stopped part, and return where other files are left."""

    # ------------------------------------------------------------ hosting the syncer

    def syncer_options(self, of_site: dict[str, object]) -> dict[str, object]:
        """What a syncer takes over from the options of a site here."""
        return {}

    def read_syncer(self) -> Part | None:
        """The syncer as it was prepared, if the engine can read that back."""
        raw = self.unchecked_syncer()
        return syncer_in(raw, self.run) if raw else None

    def unchecked_syncer(self) -> bytes | None:
        """The syncer's `part.json`, if there is one."""
        return None

    def route_to_syncer(self, port: int, site: Engine) -> Address | SshTunnel:
        """How a site reaches a syncer that is here, if the run has no store."""
        raise EngineError(f"sites on {site.on} can't reach a syncer on {self.on}: {USE_BUCKET}")

    def is_reached_by(self, site: Engine) -> bool:
        """Whether a site could reach a syncer here. This needs nothing to be installed."""
        return True

    def finds(self, tunnel: SshTunnel) -> bool:
        """Whether this place gets an answer from that SSH server, or can't tell."""
        return True

    def forward_to_syncer(self, local_port: int, port: int) -> list[str]:
        """For the relay: a command that leads a port of this machine to a syncer here."""
        raise EngineError(f"a syncer on {self.on} can't be reached through this machine")

    def forwards_from_sites(self, port: int) -> list[list[str]]:
        """For the relay: the commands that lead a port here to the same one on this machine."""
        return []

    def reach(self, port: int) -> AbstractContextManager[Address]:
        """A context in which this machine reaches a syncer that is here."""
        raise EngineError(f"a syncer on {self.on} has no fixed address: {USE_BUCKET}")

    def close(self) -> None:  # noqa: B027  # most engines hold nothing
        """Let go of connections."""


def kind_of(on: str) -> str:
    """Such as "ssh". Raises SettingsError unless this is a place."""
    kind, separator, _ = on.partition("://")
    if not separator and kind not in ENGINES:
        raise SettingsError(f"{on!r} isn't a place: for a machine with SSH, write ssh://{on}")
    if kind not in ENGINES or bool(separator) == (kind == "here"):
        raise SettingsError(
            f"{on!r} isn't a place: write here, ssh://me@box, slurm://me@login/PARTITION, "
            "k8s://CONTEXT/NAMESPACE, ray://HEAD or sky://CLOUD/REGION"
        )
    return kind


def engine_at(on: str, run: str, folder: RunFolder) -> Engine:
    """The engine for a place. This doesn't contact it. Raises SettingsError."""
    kind = kind_of(on)
    module = importlib.import_module(f"{__name__}.{kind}")
    engine: Engine = getattr(module, ENGINES[kind])(on, run, folder)
    return engine


def label_of(text: str, longest: int = 63) -> str:
    """A form of a name that any engine accepts. Different names stay different."""
    plain = re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")
    if plain == text and len(text) <= longest:
        return text
    return f"{plain[: longest - 9].rstrip('-')}-{zlib.crc32(text.encode()):08x}"
