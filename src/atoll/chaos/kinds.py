"""The kinds of faults: what each one does, to which process, and how long it usually lasts."""

from __future__ import annotations

import difflib
from dataclasses import dataclass
from typing import Final, Literal

from atoll.core.settings import SettingsError

SYNCER: Final = "syncer"
Aim = Literal["learner", "syncer"]
Group = Literal["kill", "freeze", "link", "disk", "clock", "lie"]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of fault. In a storm it lasts between the two times of `for_s`. (0, 0): an instant."""

    name: str
    aim: Aim
    group: Group
    for_s: tuple[float, float]
    share: float
    """How often it occurs in a storm with the default mix. Lies never do: detecting a liar takes
    two honest learners, and not every run has them.
    """
    what: str

    @property
    def lasts(self) -> bool:
        """Whether it lasts for a while."""
        return self.for_s[1] > 0


_ALL = (
    Kind("kill", "learner", "kill", (0, 0), 30, "SIGKILL of a learner"),
    Kind("freeze", "learner", "freeze", (4, 20), 12, "SIGSTOP of a learner, then SIGCONT"),
    Kind("kill_syncer", "syncer", "kill", (0, 0), 5, "SIGKILL of the syncer"),
    Kind("freeze_syncer", "syncer", "freeze", (3, 12), 4, "SIGSTOP of the syncer, then SIGCONT"),
    Kind("cut", "learner", "link", (5, 25), 10, "the link drops everything, silently"),
    Kind("cut_up", "learner", "link", (5, 20), 5, "the link drops everything towards the syncer"),
    Kind("cut_down", "learner", "link", (5, 20), 5, "the link drops everything from the syncer"),
    Kind(
        "half_open",
        "learner",
        "link",
        (0, 0),
        6,
        "the connection closes, but only the syncer notices",
    ),
    Kind("reset", "learner", "link", (0, 0), 6, "every connection of the link breaks"),
    Kind("slow", "learner", "link", (8, 25), 5, "1 Mbit/s, and 100 ms more delay each way"),
    Kind("lossy", "learner", "link", (8, 25), 5, "2 % of packets are lost and sent again"),
    Kind("disk_full", "syncer", "disk", (4, 12), 2, "the syncer's disk is full"),
    Kind(
        "torn_log", "syncer", "disk", (0, 0), 1, "SIGKILL, with half an entry at the end of the log"
    ),
    Kind("torn_snapshot", "syncer", "disk", (0, 0), 1, "SIGKILL, with half of the newest snapshot"),
    Kind("clock", "learner", "clock", (4, 15), 2, "the wall clock jumps an hour ahead, then back"),
    Kind("clock_syncer", "syncer", "clock", (4, 15), 2, "the same for the syncer"),
    Kind(
        "opposite", "learner", "lie", (20, 60), 0, "it sends its work negated and 9 times too large"
    ),
    Kind("noise", "learner", "lie", (20, 60), 0, "it sends noise, 9 times larger than its work"),
    Kind("boast", "learner", "lie", (20, 60), 0, "it sends no work and claims 60 times its tokens"),
)
KINDS: dict[str, Kind] = {each.name: each for each in _ALL}
"""All kinds by name, in the order of the documentation."""


def kind_named(name: str) -> Kind:
    """The kind with this name. Raises SettingsError, which suggests the most similar name."""
    if name in KINDS:
        return KINDS[name]
    near = difflib.get_close_matches(name, KINDS, n=1, cutoff=0.5)
    hint = f"did you mean '{near[0]}'?" if near else f"valid faults: {', '.join(KINDS)}"
    raise SettingsError(f"unknown fault '{name}': {hint}")
