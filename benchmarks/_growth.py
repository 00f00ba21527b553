"""Checks whether the processes of a campaign leak memory, file descriptors or threads. Linux only.

A leak ends with its process. So only processes that ran for more than half of the campaign have to
stay within limits. For the others there are metrics by role. A short run isn't judged, because its
slopes mean nothing.

Descriptors and threads also follow the learners: each brings 13 connections, and six of those have
a thread at the syncer. So their slope mostly shows who happened to be dead when. `usage` leaves out
what live connections explain. What remains still jumps up for a moment, as when a connection has
broken and nobody has noticed yet. But only a leak raises its *lowest* value, so that is compared.
Live connections are a leak if even their lowest number at the end is above their early peak.
"""

from __future__ import annotations

import os
import re
import statistics
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

from atoll.common.store import StoreError
from atoll.common.store.interface import Blobs
from atoll.common.store.log.snapshots import SNAPSHOTS, Snapshot, read_snapshot
from atoll.demo.chaos.campaign import Campaign
from atoll.demo.chaos.orders import pid_of

EVERY_S = 5.0
SETTLED_S = 20.0
"""Processes are ignored for this long after their start, because they grow then."""
WARM_S = 60.0
"""The same for slopes of a single process."""
JUDGED_S = 900.0
"""Shorter runs aren't judged."""
RESOURCES = ("rss_mb", "descriptors", "threads")
MAX_PER_HOUR = {"rss_mb": 20.0, "descriptors": 2.0, "threads": 2.0}
"""Limits for long-lived processes. For memory, the first quarter of their life is left out."""
LIVE_STATES = ("01", "0A")
"""ESTABLISHED and LISTEN in /proc/net/tcp. Both ends of every connection are on this machine."""
MAX_FILE_GROWTH = 1.25
"""The log grows between snapshots and is trimmed after each, so we compare the medians of the
run's two halves. The extremes follow the faults: each damaged snapshot keeps the log for one more
interval, and two snapshots in quick succession leave almost none."""
MAX_PROCESSES_PER_HOUR = 2.0

Points = list[tuple[float, float]]


@dataclass
class Life:
    """One process, and what it used at different times."""

    role: str
    name: str
    polls: list[tuple[float, dict[str, float]]] = field(default_factory=list)

    @property
    def lasted_s(self) -> float:
        return self.polls[-1][0] - self.polls[0][0]

    def points(self, resource: str, from_s: float) -> Points:
        """Values from `from_s` seconds after the first poll."""
        first_s = self.polls[0][0]
        return [(at_s, used[resource]) for at_s, used in self.polls if at_s >= first_s + from_s]

    def memory_mb(self) -> list[float]:
        """The median of every five minutes. It shows whether growth levels off."""
        first_s = self.polls[0][0]
        windows = groupby(self.polls, lambda poll: (poll[0] - first_s) // 300)
        return [round(statistics.median(u["rss_mb"] for _, u in each), 1) for _, each in windows]

    def connections_pile_up(self) -> bool:
        points = self.points("connections", 0.0)
        _, (_, lowest_at_end) = floors(points)
        return lowest_at_end > halves(points, max)["first_half"]

    def slopes(self) -> dict[str, float]:
        """The growth of each resource per hour."""
        per_s = {
            "rss_mb": slope(self.points("rss_mb", max(WARM_S, self.lasted_s / 4))),
            "descriptors": slope(floors(self.points("descriptors", WARM_S))),
            "threads": slope(floors(self.points("threads", WARM_S))),
        }
        return {name: round(3600 * value, 2) for name, value in per_s.items()}


@dataclass
class Growth:
    """Call `poll` regularly during a campaign, then `report`."""

    lives: dict[tuple[int, int], Life] = field(default_factory=dict)
    """Processes by their id and their start. A busy machine uses an id again within the hour."""
    processes: Points = field(default_factory=list)
    state_files: Points = field(default_factory=list)
    _last_s: float = float("-inf")

    def poll(self, campaign: Campaign) -> None:
        now_s = campaign.now_s
        if not campaign.timeline.has_begun or now_s < self._last_s + EVERY_S:
            return
        self._last_s = now_s
        for role, name, pid in _processes(campaign):
            used, start = usage(pid), start_of(pid)
            if used and start is not None:
                self.lives.setdefault((pid, start), Life(role, name)).polls.append((now_s, used))
        self.processes.append((now_s, float(len(children_of(os.getpid())))))
        folder = campaign.session.folder
        num_files = len([1 for path in folder.state.rglob("*") if path.is_file()])
        if num_files:  # at first there is no run yet
            num_files -= len(files_for_rollbacks(folder.blobs()))
        self.state_files.append((now_s, float(num_files)))

    @property
    def lasted_s(self) -> float:
        return self.processes[-1][0] - self.processes[0][0] if self.processes else 0.0

    def report(self) -> dict[str, Any]:
        """The growth per hour by role and of long-lived processes, and whether limits were kept."""
        long = [each for each in self.lives.values() if each.lasted_s > self.lasted_s / 2]
        found: dict[str, Any] = {
            "roles": {role: self._role(role) for role in sorted({*self._roles()})},
            "long_lives": [
                {"name": each.name, "minutes": round(each.lasted_s / 60, 1), **each.slopes()}
                | {"memory_mb": each.memory_mb()}
                for each in long
            ],
            "processes": describe(self.processes),
            "state_files": halves(self.state_files, statistics.median),
            "state_file_peaks": peaks_per_five_minutes(self.state_files),
        }
        limits = limits_of(found, self.lasted_s)
        if limits:
            limits["no connections pile up"] = not any(life.connections_pile_up() for life in long)
        return {**found, "limits": limits}

    def _roles(self) -> Iterator[str]:
        for each in self.lives.values():
            yield each.role

    def _role(self, role: str) -> dict[str, Any]:
        """The resources of all processes with this role, over the whole run."""
        lives = [each for each in self.lives.values() if each.role == role]
        from_s = SETTLED_S if any(each.lasted_s >= SETTLED_S for each in lives) else 0.0
        return {
            name: describe(sorted(point for each in lives for point in each.points(name, from_s)))
            for name in RESOURCES
        }


def limits_of(found: dict[str, Any], lasted_s: float) -> dict[str, bool]:
    """Whether each limit was kept. Empty if the run was too short."""
    if lasted_s < JUDGED_S:
        return {}
    limits = {
        f"{name} of {life['name']} at most {most:g} more per hour": life[name] <= most
        for life in found["long_lives"]
        for name, most in MAX_PER_HOUR.items()
    }
    files, processes = found["state_files"], found["processes"]
    is_met = files["second_half"] <= MAX_FILE_GROWTH * files["first_half"]
    limits[f"files of the state at most {MAX_FILE_GROWTH - 1:.0%} more"] = is_met
    name = f"processes at most {MAX_PROCESSES_PER_HOUR:g} more per hour"
    limits[name] = processes["per_hour"] <= MAX_PROCESSES_PER_HOUR
    return limits


def is_kept(report: dict[str, Any]) -> bool:
    """Whether all limits were kept."""
    return all(report["limits"].values())


def show(report: dict[str, Any]) -> None:
    for role, used in report["roles"].items():
        words = [
            f"{name} {each['first_quarter']:g} -> {each['last_quarter']:g}"
            for name, each in used.items()
        ]
        print(f"  {role}: {', '.join(words)}")
    for life in report["long_lives"]:
        slopes = ", ".join(f"{name} {life[name]:+g}" for name in RESOURCES)
        print(f"  {life['name']}, {life['minutes']:g} minutes: {slopes} per hour")
        print("    MB, every five minutes:", *life["memory_mb"])
    files = report["state_files"]
    print(f"  files of the state, median: {files['first_half']:g} -> {files['second_half']:g}")
    print("    at most, every five minutes:", *report["state_file_peaks"])
    for name, is_met in report["limits"].items():
        print(f"  {name}: {'met' if is_met else 'NOT MET'}")
    if not report["limits"]:
        print(f"  not judged: shorter than {JUDGED_S / 60:.0f} minutes")


def halves(points: Points, summary: Callable[[list[float]], float]) -> dict[str, float]:
    """One number for each half of a series."""
    values, half = [value for _, value in points], (len(points) + 1) // 2
    return {"first_half": summary(values[:half]), "second_half": summary(values[-half:])}


def peaks_per_five_minutes(points: Points) -> list[int]:
    windows = groupby(points, lambda point: point[0] // 300)
    return [round(max(value for _, value in window)) for _, window in windows]


def describe(points: Points) -> dict[str, float]:
    """The medians of the first and last quarter of a series, and its slope."""
    quarter = max(1, len(points) // 4)
    first = statistics.median(value for _, value in points[:quarter])
    last = statistics.median(value for _, value in points[-quarter:])
    return {
        "first_quarter": round(first, 1),
        "last_quarter": round(last, 1),
        "per_hour": round(slope(points) * 3600, 2),
    }


def floors(points: Points) -> Points:
    """The lowest value of the first quarter of a series and of the last, with their times."""
    if not points:
        return []
    quarter = max(1, len(points) // 4)
    parts = (points[:quarter], points[-quarter:])
    return [(part[0][0], min(value for _, value in part)) for part in parts]


def slope(points: Points) -> float:
    """The slope of a least-squares line, per second."""
    if len({at_s for at_s, _ in points}) < 2:
        return 0.0
    return statistics.linear_regression(*zip(*points, strict=True)).slope


def usage(pid: int) -> dict[str, float]:
    """What a process uses now. Empty if it is gone.

    Its memory is without mapped files: the system drops those at times, which would hide growth.
    Its descriptors are without live connections. One whose other end is gone does count. They are
    also without one event loop: a learner's WebSocket has that only while it is connected.
    """
    home = Path("/proc") / str(pid)
    try:
        status = dict(line.split(":", 1) for line in (home / "status").read_text().splitlines())
        rss_mb = int(status["RssAnon"].split()[0]) / 1024
        # In this order, a connection that ends meanwhile is counted once too often, never too few.
        opened = open_files(home)
        live = live_sockets()
        num_live = len([target for target in opened if target in live])
        in_event_loop = num_of_one_event_loop(opened)
        names = [path.read_text().strip() for path in home.glob("task/*/comm")]
    except (OSError, KeyError, ValueError):
        return {}
    return {
        "rss_mb": rss_mb,
        "descriptors": float(len(opened) - num_live - in_event_loop),
        "threads": num_threads(names),
        "connections": float(num_live),
    }


def start_of(pid: int) -> int | None:
    """When a process has started, in the kernel's ticks. None if it is gone."""
    try:
        return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])
    except OSError:
        return None


def files_for_rollbacks(blobs: Blobs) -> set[str]:
    """The model's files in the snapshots that stay for rollbacks. These are no leak: one is added
    after each tenth of the run, however long that is.
    """
    snapshots = readable_snapshots(blobs)
    if not snapshots:
        return set()
    permanent = {kept.entry for kept in snapshots[-1].kept if kept.milestone}
    files: set[str] = set()
    for snapshot in snapshots:
        if snapshot.entry in permanent:
            for chain in snapshot.chains.values():
                files.update(file for stored in chain.needed for file in stored.files)
    return files


def readable_snapshots(blobs: Blobs) -> list[Snapshot]:
    """The run's snapshots, oldest first, without those that a fault has damaged."""
    snapshots = []
    for name in blobs.names(SNAPSHOTS):
        with suppress(StoreError):
            snapshot = read_snapshot(blobs, name)
            if snapshot is not None:  # it may have been deleted just now
                snapshots.append(snapshot)
    return snapshots


def open_files(home: Path) -> list[str]:
    """What a process's descriptors lead to."""
    targets = []
    for link in (home / "fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed just now
            targets.append(str(link.readlink()))
    return targets


def live_sockets() -> set[str]:
    """The TCP sockets that listen or have a peer, as the links in /proc/PID/fd name them."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return {f"socket:[{row[9]}]" for row in rows if row[3] in LIVE_STATES}


def num_of_one_event_loop(opened: list[str]) -> int:
    """How many of these descriptors one event loop explains: a poller, and a pair of sockets."""
    rows = [line.split() for line in Path("/proc/net/unix").read_text().splitlines()[1:]]
    local = {f"socket:[{row[6]}]" for row in rows}
    num_local = len([target for target in opened if target in local])
    return min(1, opened.count("anon_inode:[eventpoll]")) + min(2, num_local)


def num_threads(names: list[str]) -> float:
    """How many threads may be a leak, given their names.

    One that serves a connection holds its descriptor, and is counted there. A pool fills slowly,
    up to its size, with threads such as `bulk_3`. Only a second `bulk_3` is one too many.
    """
    in_pools = {name for name in names if re.search(r"_\d+$", name)}
    return float(len(names) - len(in_pools) - names.count("serve"))


def children_of(pid: int) -> list[int]:
    """The child processes, including zombies."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                fields = (entry / "stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            if int(fields[1]) == pid:
                found.append(int(entry.name))
    return found


def _processes(campaign: Campaign) -> Iterator[tuple[str, str, int]]:
    """The role, name and id of every process of the campaign."""
    yield "launcher", "launcher", os.getpid()
    yield "links", "links", campaign.links.pid
    for name in campaign.session.launch.known.parts:
        if pid := pid_of(campaign.orders_folder, name):
            yield "syncer" if name == "syncer" else "learner", name, pid
