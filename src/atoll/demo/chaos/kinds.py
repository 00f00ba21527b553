"""The table of fault kinds that `atoll chaos` can inject.

For each kind, it says which process is hit, how long the fault lasts, and how often it occurs in a
*storm* (a random series of faults).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal

from atoll.core.setting_keys import unknown_key
from atoll.core.settings import SettingsError

SYNCER: Final = "syncer"
Aim = Literal["learner", "syncer"]
Group = Literal["kill", "freeze", "link", "disk", "clock", "lie"]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault. `for_s` is its duration range in a storm, or (0, 0) if it's instant."""

    name: str
    aim: Aim
    """Whether the fault hits a learner or the syncer."""
    group: Group
    for_s: tuple[float, float]
    share: float
    """The kind's relative frequency in the default mix. It is 0 for lies, because detecting a liar
    takes two honest learners, and not every run has them."""

    @property
    def lasts(self) -> bool:
        """Whether the fault has a duration, unlike an instant fault such as a kill."""
        return self.for_s[1] > 0


# docs/contributing/chaos.md says what each kind does, and `faults.py` implements them.
_ALL = (
    Kind("kill", "learner", "kill", (0, 0), 30),
    Kind("freeze", "learner", "freeze", (4, 20), 12),
    Kind("kill_syncer", "syncer", "kill", (0, 0), 5),
    Kind("freeze_syncer", "syncer", "freeze", (3, 12), 4),
    Kind("cut", "learner", "link", (5, 25), 10),  # silently drops everything
    Kind("cut_up", "learner", "link", (5, 20), 5),  # only towards the syncer
    Kind("cut_down", "learner", "link", (5, 20), 5),  # only from the syncer
    Kind("half_open", "learner", "link", (0, 0), 6),  # closes only the syncer's end
    Kind("reset", "learner", "link", (0, 0), 6),  # breaks both ends
    Kind("slow", "learner", "link", (8, 25), 5),
    Kind("lossy", "learner", "link", (8, 25), 5),
    Kind("disk_full", "syncer", "disk", (4, 12), 2),
    Kind("torn_log", "syncer", "disk", (0, 0), 1),  # a kill that leaves half a log entry
    Kind("torn_snapshot", "syncer", "disk", (0, 0), 1),  # a kill that leaves half a snapshot
    Kind("clock", "learner", "clock", (4, 15), 2),  # the wall clock jumps ahead, then back
    Kind("clock_syncer", "syncer", "clock", (4, 15), 2),
    Kind("opposite", "learner", "lie", (20, 60), 0),  # sends its work multiplied by -9
    Kind("noise", "learner", "lie", (20, 60), 0),  # sends noise, 9 times as large as its work
    Kind("boast", "learner", "lie", (20, 60), 0),  # sends zeros, and claims 60 times its tokens
)
KINDS: dict[str, Kind] = {kind.name: kind for kind in _ALL}
"""All kinds by name, in the same order as in the documentation."""


def kind_named(name: str) -> Kind:
    """The kind with this name. Raises SettingsError, which suggests the most similar name."""
    if name not in KINDS:
        raise SettingsError(unknown_key(name, tuple(KINDS), "fault"))
    return KINDS[name]
