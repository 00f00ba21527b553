"""The one-line summary of a run that all commands share: state, progress, time left and reason.

The syncer computes all of this and sends it as `health`. This module only formats it.
"""

from __future__ import annotations

import math
from pathlib import Path

from rich.text import Text

from atoll.cli.quantities import megabytes, short_count, short_duration
from atoll.common.observe.account import account_in
from atoll.common.observe.status import Status, is_at_rest, outcome_in
from atoll.common.store.places import address_of, is_bucket
from atoll.core.wording import enumerated
from atoll.core.workload.seats import ENOUGH
from atoll.launcher.config.run_folder import RUNS
from atoll.launcher.engines.calls import printable

HEALTH_COLOURS = {
    "healthy": "green",
    "finished": "green",
    "degraded": "yellow",
    "unknown": "yellow",
    "stopped": "bold red",
    "suspended": "bold red",
    "incomplete": "bold red",
}
MAX_SITES = 16
"""`--json` has the others."""


def headline(status: Status) -> str:
    """The one-line summary, such as "degraded for 3 min, 24%, 2 h 10 min left: ..."."""
    return ": ".join(filter(None, headline_parts(status)))


def headline_parts(status: Status) -> tuple[str, str]:
    """The two parts of the headline: the run's state, and its explanation, which may be empty."""
    health = status["health"]
    text = str(health["state"])
    if is_at_rest(status):
        return text, summary(status)
    if text == "unknown":
        return f"unknown, last at {health['progress']:.0%}", health["why"]
    if health["state"] in ("degraded", "stopped") and health["for_s"] >= 1:
        text += f" for {short_duration(health['for_s'])}"
    if health["state"] != "starting" and status.get("length") != "unknown":
        text += f", {health['progress']:.0%}"
    if health["left_s"] is not None:
        text += f", {short_duration(health['left_s'])} left"
    if health["state"] == "stopped" and health["last_merge_s"] is not None:
        text += f", last merge {short_duration(health['last_merge_s'])} ago"
    return text, health["why"]


def summary(status: Status) -> str:
    """For a run that has ended or is suspended: its count, its time, and any unusual reason."""
    merged, budget, unit = status["merged"], status["budget"], "tokens"
    if status.get("budget_steps") or status.get("merged_steps"):
        merged, budget, unit = status["merged_steps"], status["budget_steps"], "steps"
    length, share = status.get("length", "known"), status["health"]["progress"]
    is_whole = merged >= budget or length == "unknown"
    about = "about " if length == "estimated" else ""
    text = short_count(merged) + ("" if is_whole else f" of {about}{short_count(budget)}")
    text += f" {unit} merged"
    if length == "unknown":
        text += " (the length is unknown)"
    elif not is_whole:
        text += f" ({about}{math.floor(round(100 * share, 1))}%)"
    if took_s := account_in(status).took_s:
        text += f" in {short_duration(took_s)}"
    if status.get("cost"):
        text += f", cost {status['cost']:.2f}"
    is_usual = outcome_in(status) == "complete" and length == "known" and share >= ENOUGH
    return text if is_usual else f"{text}: {status['health']['why']}"


def summary_lines(status: Status, best: str = "") -> list[str]:
    """Whether the run was worth it. `best` says where the trainer's best checkpoint is."""
    account, lines = account_in(status), []
    names = sorted(account.sites, key=account.share_of, reverse=True)[:MAX_SITES]
    for name in names if account.work else ():
        line = f"{name:<{max(map(len, names))}}  {account.share_of(name):4.0%} of the training"
        cost = account.sites[name].cost
        lines.append(f"{line}, cost {cost:.2f}" if cost else line)
    rest = account.cost - sum(site.cost for site in account.sites.values())
    if 0.01 <= rest < account.cost:
        lines.append(f"traffic, other machines and times without a syncer cost {rest:.2f}")
    if status.get("trained") and not status.get("has_earlier_run"):
        lines.append(_kept_work(status))
    if outcome_in(status) == "complete" and status.get("is_work_divided"):
        lines.append(account.comparison(short_duration))
    lines += data_lines(status)
    lines.append(best and f"the best checkpoint is {best}")
    return [f"  {printable(line)}" for line in lines if line]


def _kept_work(status: Status) -> str:
    text = f"{share_merged(status)} of what the sites trained is in the model"
    # What a site had trained when the syncer went away may never have been reported.
    is_exact = status.get("epoch", 1) == 1
    return text if is_exact else f"{text}, as far as the restarted syncer has heard"


def share_merged(status: Status) -> str:
    """The share of the trained tokens that was merged. The rest was late, overwritten or lost."""
    return f"{status['share_merged']:.0%}"


def data_lines(status: Status) -> list[str]:
    """What the models have received, and how much of each of the first data sets is merged."""
    seen = status.get("seen", {})
    all_steps = sum(site["counted"] for site in seen.values())
    holders: dict[str, list[str]] = {}
    if all_steps and len(seen) > 1:
        for name, site in seen.items():
            holders.setdefault(site.get("data", name), []).append(name)
    lines = list(status.get("findings", ()))
    for names in list(holders.values())[:MAX_SITES] if len(holders) > 1 else ():
        steps = sum(seen[name]["counted"] for name in names)
        line = f"the model has seen {steps:,.0f} steps of the data of {enumerated(names)}"
        passes = sum(seen[name]["passes"] for name in names)
        if passes:
            line += f" (as many rows as {passes:.1f} passes)"
        if status["by_shares"]:
            line += f", {steps / all_steps:.0%} of its training"
        lines.append(line)
    return [*lines, *filter(None, [status.get("bad_fit")]), *status.get("outlook", [])]


def metric_lines(status: Status) -> list[str]:
    """Sites and merges, then work and traffic, in lines of up to 80 columns."""
    if "tally" not in status or is_at_rest(status):
        return []
    counts, merges = status["counts"], status["tally"]["merges"]
    expected = max(status["registered"], status.get("expected", 0))
    busy = f", {status['busy']} not training" if status.get("busy") else ""
    who = f"{status['live']} of {expected} sites live{busy}, {merges} merges"
    up, down = megabytes(counts["bytes_in"]), megabytes(counts["bytes_out"])
    what = f"{_work(status)}; {up} up, {down} down"
    if status.get("cost"):
        what += f", cost {status['cost']:.2f}"
    if status["repeated_items"]:
        what += f"; {status['repeated_items']:,} rows repeated"
    return [who, what]


def _work(status: Status) -> str:
    """How much was trained, in the run's own unit. Its "tokens" may be images, or rows."""
    if status.get("budget_steps") or status.get("length") == "unknown":
        steps = status["merged_steps"]
        share = f", {share_merged(status)} of those trained" if steps else ""
        return f"{short_count(steps)} steps merged{share}"
    rate = short_count(round(status["health"]["tokens_per_s"]))
    return f"{short_count(status['trained'])} tokens, {share_merged(status)} merged, {rate}/s"


def truncated(line: str) -> Text:
    """A line that is truncated in a narrow terminal. Wrapping would make the lines below jump."""
    return Text(line, no_wrap=True, overflow="ellipsis")


def as_argument(run: Path) -> str:
    """How to name a run in a command. Only a run of `atoll up` is found by its name alone."""
    return run.name if run.parent == RUNS else address_of(run)


def next_step(run: Path) -> str:
    """The command to suggest after a run has ended. `run` is the path that the user passed.

    The syncer exits when the run ends, so an invite is no longer enough to export the model. The
    export needs the run's folder or bucket.
    """
    if run.parent == RUNS:
        return f"next: atoll down {run.name}"
    place = address_of(run)
    if run.is_dir() or is_bucket(place):
        return f"next: atoll export {place} --out model"
    return "next, on the syncer's machine: atoll export RUN_FOLDER --out model"
