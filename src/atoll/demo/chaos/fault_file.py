"""Reads the input file of `atoll chaos`, and turns it into a schedule of faults.

Faults are listed one by one, or drawn at random (a *storm*), or both:
    run = "../../configs/laptop.toml"   the run file, relative to this one
    minutes = 10                        how long faults go on
    seed = 0                            decides the times, kinds and targets of a storm

    [[fault]]                           a fault at a fixed time
    at_s = 20                           counted from the end of a warm-up
    kind = "kill"
    who = "site-1"                      omit it for kinds that hit the syncer

    [storm]                             random faults, with or without fixed ones
    faults_per_hour = 125
    spares = ["site-0"]                 never killed, but other faults may hit them
    [storm.mix]                         how often each kind occurs. Omit it for the default mix
    kill = 3
    cut = 1

The same file always gives the same faults, whatever happens in the run.
"""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from atoll.core.settings import SettingsError
from atoll.demo.chaos.kinds import KINDS, SYNCER, Kind, kind_named
from atoll.launcher.config.run_file import read_toml, read_with
from atoll.syncer.settings_tables import from_table

# Reading a file checks these limits. The upper one rules out `inf`.
ZeroOrMore = Annotated[float, Meta(ge=0, le=1e9)]
AboveZero = Annotated[float, Meta(gt=0, le=1e9)]


@dataclass(frozen=True, slots=True)
class TimedFault:
    """A scheduled fault. `at_s` counts from the warm-up's end. `for_s` is 0 if it's instant."""

    at_s: ZeroOrMore
    kind: str
    who: str = SYNCER
    for_s: ZeroOrMore = 0.0

    def __post_init__(self) -> None:
        kind = kind_named(self.kind)
        if kind.aim == SYNCER and self.who != SYNCER:
            raise SettingsError(
                f"fault '{self.kind}' always hits the syncer: remove who = '{self.who}'"
            )
        if kind.aim == "learner" and self.who == SYNCER:
            raise SettingsError(f"fault '{self.kind}' needs a target, such as who = 'site-0'")
        if self.for_s and not kind.lasts:
            raise SettingsError(f"fault '{self.kind}' has no duration: remove for_s")
        if kind.lasts and not self.for_s:
            raise SettingsError(f"fault '{self.kind}' needs for_s, its duration in seconds")


@dataclass(frozen=True, slots=True)
class StormSettings:
    """The [storm] table: how many random faults there are, of which kinds, and how far apart."""

    faults_per_hour: AboveZero = 125.0
    mix: dict[str, ZeroOrMore] = field(default_factory=dict)
    """How often each kind occurs, relative to the others. Empty: the default mix."""
    rest_s: ZeroOrMore = 20.0
    """How long a process is left alone after a fault ends."""
    for_scale: AboveZero = 1.0
    """Scales the usual duration of each fault."""
    spares: tuple[str, ...] = ()
    """The names of learners that are never killed."""

    def __post_init__(self) -> None:
        for name in self.mix:
            kind_named(name)
        if self.mix and not any(self.mix.values()):
            raise SettingsError("storm.mix: at least one share has to be above 0")

    @property
    def shares(self) -> dict[str, float]:
        """How often each kind occurs, omitting those that never do."""
        usual = {name: kind.share for name, kind in KINDS.items()}
        chosen = self.mix or usual
        return {name: chosen[name] for name in KINDS if chosen.get(name, 0) > 0}


@dataclass(frozen=True, slots=True)
class FaultFile:
    """Faults at fixed times, a storm, or both, all within `minutes`."""

    run: str
    minutes: AboveZero = 10.0
    seed: int = 0
    storm: StormSettings | None = None
    fault: tuple[TimedFault, ...] = ()

    def __post_init__(self) -> None:
        late = [fault for fault in self.fault if fault.at_s + fault.for_s > 60 * self.minutes]
        if late:
            raise SettingsError(
                f"fault '{late[0].kind}' at {late[0].at_s:g} s would end too late: increase "
                f"minutes (currently {self.minutes:g}), or schedule the fault earlier"
            )
        if self.storm is None and not self.fault:
            raise SettingsError("the file contains no faults: add a [storm] or a [[fault]]")


def read_fault_file(path: Path) -> FaultFile:
    """Read a fault file. If `path` is a run file instead, use the default storm on that run."""
    if isinstance(read_toml(path).get("run"), Mapping):
        return FaultFile(path.name, storm=StormSettings())
    return read_with(path, parse_fault_file)


def parse_fault_file(plain: Mapping[str, Any]) -> FaultFile:
    """Check the tables of a fault file."""
    if "run" not in plain:
        raise SettingsError('run is missing: name the run file, as in run = "laptop.toml"')
    return from_table(FaultFile, plain)


# ---------------------------------------------------------------- the faults of a storm


def faults_of(file: FaultFile, learners: Sequence[str]) -> list[TimedFault]:
    """All faults of a file, in chronological order."""
    for fault in file.fault:
        if fault.who != SYNCER:
            _check_learner(f"fault '{fault.kind}'", fault.who, learners)
    drawn = [] if file.storm is None else _draw_storm(file.storm, file, learners)
    return sorted([*file.fault, *drawn], key=lambda fault: (fault.at_s, fault.kind, fault.who))


def _check_learner(where: str, name: str, learners: Sequence[str]) -> None:
    if name not in learners:
        raise SettingsError(
            f"{where}: there is no site '{name}'. Name one from {learners[0]} to {learners[-1]}"
        )


def _draw_storm(storm: StormSettings, file: FaultFile, learners: Sequence[str]) -> list[TimedFault]:
    """Draw a storm's random faults. All of them end within the file's `minutes`."""
    for name in storm.spares:
        _check_learner("storm.spares", name, learners)
    if storm.shares.get("kill") and set(learners) <= set(storm.spares):
        raise SettingsError(
            "storm.spares lists every site, so none can be killed: remove one, or set kill = 0 "
            "in [storm.mix]"
        )
    rng, length_s = random.Random(file.seed), 60 * file.minutes
    num_faults = max(1, round(storm.faults_per_hour * file.minutes / 60))
    times = sorted(rng.uniform(0, length_s) for _ in range(num_faults))
    shares = storm.shares
    free_s = dict.fromkeys([SYNCER, *learners], 0.0)  # when each process may be hit again
    faults = []
    for at_s in times:
        kind = KINDS[rng.choices(list(shares), list(shares.values()))[0]]
        lasts_s = storm.for_scale * rng.uniform(*kind.for_s)
        for_s = min(round(lasts_s, 1), length_s)
        spares = storm.spares if kind.group == "kill" else ()
        targets = {name: time_s for name, time_s in free_s.items() if name not in spares}
        who = _target(kind, targets, at_s, rng)
        # Wait until the target has rested, but still end within the storm.
        at_s = min(max(at_s, free_s[who]), length_s - for_s)
        free_s[who] = at_s + for_s + storm.rest_s
        faults.append(TimedFault(round(at_s, 1), kind.name, who, for_s))
    return faults


def _target(kind: Kind, free_s: dict[str, float], at_s: float, rng: random.Random) -> str:
    """Pick a random target whose rest period is over, or else the one that is ready first."""
    if kind.aim == SYNCER:
        return SYNCER
    learners = [name for name in free_s if name != SYNCER]
    rested = [name for name in learners if free_s[name] <= at_s]
    return rng.choice(rested) if rested else min(learners, key=lambda name: free_s[name])
