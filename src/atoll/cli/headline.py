"""Turns a run's status into the lines of text that several commands print.

    headline        degraded for 3 min, 24%, 2 h 10 min left: <the reason, and the fix>
    metric_lines    while a run trains: its sites, merges, throughput and traffic
    summary_lines   after a run has ended: each site's share of the training, and the cost
    next_step       the command to run next

The syncer (the run's coordinator) computes the numbers and judges the run's health. This module
only formats them. Work is *merged* once the syncer has added it to the shared model, and the
*budget* is the run's length in steps or tokens.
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
"""The most sites that are listed in a terminal. `atoll watch --json` lists all sites."""


def headline(status: Status) -> str:
    """The one-line summary, such as "degraded for 3 min, 24%, 2 h 10 min left: ..."."""
    return ": ".join(filter(None, headline_parts(status)))


def headline_parts(status: Status) -> tuple[str, str]:
    """The two parts of the headline: the run's state, and its explanation, which may be empty."""
    health = status["health"]
    text = str(health["state"])
    if is_at_rest(status):
        return text, _final_totals(status)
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


def _final_totals(status: Status) -> str:
    """The totals of a run that has ended or is suspended, such as "500 steps merged in 6 min".

    Unless the run completed normally, the reason why it ended is appended.
    """
    merged, budget, unit = status["merged"], status["budget"], "tokens"
    if status.get("budget_steps") or status.get("merged_steps"):
        merged, budget, unit = status["merged_steps"], status["budget_steps"], "steps"
    length, share = status.get("length", "known"), status["health"]["progress"]
    shows_budget = merged < budget and length != "unknown"
    about = "about " if length == "estimated" else ""
    text = short_count(merged) + (f" of {about}{short_count(budget)}" if shows_budget else "")
    text += f" {unit} merged"
    if length == "unknown":
        text += " (the length is unknown)"
    elif shows_budget:
        text += f" ({about}{math.floor(round(100 * share, 1))}%)"
    if took_s := account_in(status).took_s:
        text += f" in {short_duration(took_s)}"
    if status.get("cost"):
        text += f", cost {status['cost']:.2f}"
    ended_normally = outcome_in(status) == "complete" and length == "known" and share >= ENOUGH
    return text if ended_normally else f"{text}: {status['health']['why']}"


def summary_lines(status: Status, best_checkpoint: str = "") -> list[str]:
    """The summary of an ended run: each site's share and cost, and how much work was merged.

    `best_checkpoint` says where the trainer's best checkpoint is, if it keeps one.
    """
    account, lines = account_in(status), []
    names = sorted(account.sites, key=account.share_of, reverse=True)[:MAX_SITES]
    for name in names if account.work else ():
        line = f"{name:<{max(map(len, names))}}  {account.share_of(name):4.0%} of the training"
        cost = account.sites[name].cost
        lines.append(f"{line}, cost {cost:.2f}" if cost else line)
    other_cost = account.cost - sum(site.cost for site in account.sites.values())
    if 0.01 <= other_cost < account.cost:
        lines.append(f"traffic, other machines and times without a syncer cost {other_cost:.2f}")
    if status.get("trained") and not status.get("has_earlier_run"):
        lines.append(_kept_work(status))
    if outcome_in(status) == "complete" and status.get("is_work_divided"):
        lines.append(account.comparison(short_duration))
    lines += data_lines(status)
    if best_checkpoint:
        lines.append(f"the best checkpoint is {best_checkpoint}")
    return [f"  {printable(line)}" for line in lines if line]


def _kept_work(status: Status) -> str:
    """A sentence that says how much of the sites' training is in the model."""
    text = f"{share_merged(status)} of what the sites trained is in the model"
    # "epoch" counts the syncer's starts. If the syncer has restarted, some training from just
    # before that may never have been reported.
    is_exact = status.get("epoch", 1) == 1
    return text if is_exact else f"{text}, as far as the restarted syncer has heard"


def share_merged(status: Status) -> str:
    """The share of the trained tokens that was merged. The rest was late, overwritten or lost."""
    return f"{status['share_merged']:.0%}"


def data_lines(status: Status) -> list[str]:
    """The syncer's findings about the sites' data, and its outlook on the model's quality.

    If the sites train on different datasets, each dataset also gets a line with its merged steps.
    """
    findings = status.get("findings", [])
    bad_fit = [status["bad_fit"]] if status.get("bad_fit") else []
    return [*findings, *_dataset_lines(status), *bad_fit, *status.get("outlook", [])]


def _dataset_lines(status: Status) -> list[str]:
    """For each dataset, how many of its steps are in the model. Empty with only one dataset."""
    seen = status.get("seen", {})
    all_steps = sum(site["counted"] for site in seen.values())
    sites_by_dataset: dict[str, list[str]] = {}
    for name, site in seen.items():
        sites_by_dataset.setdefault(site.get("data", name), []).append(name)
    if not all_steps or len(sites_by_dataset) < 2:
        return []
    lines = []
    for names in list(sites_by_dataset.values())[:MAX_SITES]:
        steps = sum(seen[name]["counted"] for name in names)
        line = f"the model has seen {steps:,.0f} steps of the data of {enumerated(names)}"
        epochs = sum(seen[name]["passes"] for name in names)
        if epochs:
            line += f" (equivalent to {epochs:.1f} epochs)"
        if status["by_shares"]:  # the run gives each dataset a fixed share of the training
            line += f", {steps / all_steps:.0%} of its training"
        lines.append(line)
    return lines


def metric_lines(status: Status) -> list[str]:
    """Two short lines about an active run: its sites and merges, then its work and traffic.

    Empty before the run has a model, and once it has ended or is suspended.
    """
    if "tally" not in status or is_at_rest(status):
        return []
    counts, merges = status["counts"], status["tally"]["merges"]
    expected = max(status["registered"], status.get("expected", 0))
    busy = f", {status['busy']} not training" if status.get("busy") else ""
    sites_line = f"{status['live']} of {expected} sites live{busy}, {merges} merges"
    up, down = megabytes(counts["bytes_in"]), megabytes(counts["bytes_out"])
    work_line = f"{_work(status)}; {up} up, {down} down"
    if status.get("cost"):
        work_line += f", cost {status['cost']:.2f}"
    if status["repeated_items"]:
        work_line += f"; {status['repeated_items']:,} samples repeated"
    return [sites_line, work_line]


def _work(status: Status) -> str:
    """How much was trained: in tokens if the run's budget is in tokens, otherwise in steps."""
    if status.get("budget_steps") or status.get("length") == "unknown":
        steps = status["merged_steps"]
        share = f", {share_merged(status)} of those trained" if steps else ""
        return f"{short_count(steps)} steps merged{share}"
    speed = short_count(round(status["health"]["tokens_per_s"]))
    return f"{short_count(status['trained'])} tokens, {share_merged(status)} merged, {speed}/s"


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
