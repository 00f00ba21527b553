"""Turns a run's status into the lines of text that several commands print.

    headline        degraded for 3 min, 24%, 2 h 10 min left: <the reason, and the fix>
    metric_lines    while a run trains: its sites, merges, throughput and traffic
    summary_lines   after a run has ended: each site's share of the training, and the cost
    next_step       the command to run next (`as_argument` names the run in other commands)

The syncer (the run's coordinator) computes the numbers and judges the run's health. This module
only formats them. Work is *merged* once the syncer has added it to the shared model, and the
*budget* is the run's length in steps or tokens. `status["length"]` says how well the budget is
known: "known", "estimated" or "unknown". `common/observe/status.py` describes the other keys.
"""

from __future__ import annotations

import math
from pathlib import Path

from rich.text import Text

from atoll.cli.quantities import megabytes, short_count, short_duration
from atoll.common.observe.account import Account, account_in
from atoll.common.observe.status import Status, is_at_rest, outcome_in
from atoll.common.store.places import address_of, is_bucket
from atoll.core.wording import enumerated, printable
from atoll.core.workload.tolerance import ENOUGH
from atoll.launcher.config.run_folder import RUNS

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
    state = health["state"]
    if is_at_rest(status):  # the run has ended or is suspended
        return state, _final_totals(status)
    if state == "unknown":  # the syncer doesn't answer, so the status is an old one
        # Without any old status, the progress is 0, which would look as if the training were lost.
        last_seen = f", last at {health['progress']:.0%}" if health["progress"] else ""
        return f"unknown{last_seen}", health["why"]
    # "stopped" means that nothing is being merged, although the run hasn't ended.
    text = state
    if state in ("degraded", "stopped") and health["for_s"] >= 1:
        text += f" for {short_duration(health['for_s'])}"
    if state != "starting" and status.get("length") != "unknown":
        text += f", {health['progress']:.0%}"
    if health["left_s"] is not None:
        text += f", {short_duration(health['left_s'])} left"
    if state == "stopped" and health["last_merge_s"] is not None:
        text += f", last merge {short_duration(health['last_merge_s'])} ago"
    return text, health["why"]


def _final_totals(status: Status) -> str:
    """The totals of a run that has ended or is suspended, such as "500 steps merged in 6 min".

    Unless the run completed normally, the reason why it ended is appended.
    """
    text = _merged_of_budget(status)
    if took_s := account_in(status).took_s:
        text += f" in {short_duration(took_s)}"
    if status.get("cost"):
        text += f", cost {status['cost']:.2f}"
    ended_normally = (
        outcome_in(status) == "complete"
        and status.get("length", "known") == "known"
        and status["health"]["progress"] >= ENOUGH  # nearly all of the budget is merged
    )
    return text if ended_normally else f"{text}: {status['health']['why']}"


def _merged_of_budget(status: Status) -> str:
    """How much was merged: "500 steps merged", or "300 of 500 steps merged (60%)" if not all."""
    # A run that is counted in steps may have merged some before it knows its budget.
    if status.get("budget_steps") or status.get("merged_steps"):
        merged, budget, unit = status["merged_steps"], status["budget_steps"], "steps"
    else:
        merged, budget, unit = status["merged"], status["budget"], "tokens"
    length = status.get("length", "known")
    if length == "unknown":
        return f"{short_count(merged)} {unit} merged (the length is unknown)"
    if merged >= budget:
        return f"{short_count(merged)} {unit} merged"
    about = "about " if length == "estimated" else ""
    # Round down, so that 99.6% isn't shown as 100%. The inner rounding removes float errors.
    percent = math.floor(round(100 * status["health"]["progress"], 1))
    amount = f"{short_count(merged)} of {about}{short_count(budget)}"
    return f"{amount} {unit} merged ({about}{percent}%)"


def summary_lines(status: Status, best_checkpoint: str = "") -> list[str]:
    """The summary of an ended run: each site's share and cost, and how much work was merged.

    `best_checkpoint` says where the trainer's best checkpoint is, if it keeps one.
    """
    account = account_in(status)
    lines = _site_and_cost_lines(account)
    # A run that was resumed from a copy of its model has lost its earlier counts.
    if status.get("trained") and not status.get("has_earlier_run"):
        lines.append(_share_in_model(status))
    # A comparison with one machine only makes sense if the sites have split one machine's job.
    if outcome_in(status) == "complete" and status.get("is_work_divided"):
        lines.append(account.comparison(short_duration))
    lines += data_lines(status)
    if best_checkpoint:
        lines.append(f"the best checkpoint is {best_checkpoint}")
    return [f"  {printable(line)}" for line in lines if line]


def _site_and_cost_lines(account: Account) -> list[str]:
    """Each site's share of the training and its cost, largest share first, then all other costs."""
    lines = []
    if account.work:  # without any merged work, there are no shares
        names = sorted(account.sites, key=account.share_of, reverse=True)[:MAX_SITES]
        width = max(map(len, names), default=0)
        for name in names:
            line = f"{name:<{width}}  {account.share_of(name):4.0%} of the training"
            cost = account.sites[name].cost
            lines.append(f"{line}, cost {cost:.2f}" if cost else line)
    other_cost = account.cost - sum(site.cost for site in account.sites.values())
    # Leave it out if it is below a cent, or if it is the whole cost, which the headline shows.
    if 0.01 <= other_cost < account.cost:
        lines.append(f"traffic, other machines and times without a syncer cost {other_cost:.2f}")
    return lines


def _share_in_model(status: Status) -> str:
    """A sentence that says how much of the sites' training is in the model."""
    # "epoch" counts the syncer's starts. If the syncer has restarted, some training from just
    # before that may never have been reported.
    about = "" if status.get("epoch", 1) == 1 else "about "
    return f"{about}{share_merged(status)} of the sites' training is in the model"


def share_merged(status: Status) -> str:
    """The share of the trained tokens that was merged. The rest was late, overwritten or lost."""
    return f"{status['share_merged']:.0%}"


def data_lines(status: Status) -> list[str]:
    """The syncer's findings about the sites' data, and its outlook on the model's quality.

    If the sites train on different datasets, each dataset also gets a line with its merged steps.
    """
    # These keys hold complete sentences. "bad_fit" warns that the model fits one site's data much
    # worse than another's.
    findings = status.get("findings", [])
    bad_fit = [status["bad_fit"]] if status.get("bad_fit") else []
    return [*findings, *_dataset_lines(status), *bad_fit, *status.get("outlook", [])]


def _dataset_lines(status: Status) -> list[str]:
    """For each dataset, how many of its steps are in the model. Empty with only one dataset."""
    # For each site: its dataset's ID ("data"), its steps in the model ("counted"), and how many
    # epochs those steps make ("passes").
    work_by_site = status.get("seen", {})
    all_steps = sum(site["counted"] for site in work_by_site.values())
    sites_by_dataset: dict[str, list[str]] = {}
    for name, site in work_by_site.items():
        sites_by_dataset.setdefault(site.get("data", name), []).append(name)
    if not all_steps or len(sites_by_dataset) < 2:
        return []
    lines = []
    for names in list(sites_by_dataset.values())[:MAX_SITES]:
        steps = sum(work_by_site[name]["counted"] for name in names)
        line = f"the model has seen {steps:,.0f} steps of the data of {enumerated(names)}"
        epochs = sum(work_by_site[name]["passes"] for name in names)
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
    has_model = "tally" in status  # the run's counters appear when the first site joins
    if not has_model or is_at_rest(status):
        return []
    merges = status["tally"]["merges"]
    # "registered" counts the sites that have joined, and "expected" also those that are missing.
    expected = max(status["registered"], status.get("expected", 0))
    busy = f" ({status['busy']} more connected, but not training)" if status.get("busy") else ""
    sites_line = f"{status['live']} of {expected} sites live{busy}, {merges} merges"
    traffic = status["counts"]  # as the syncer sees it, so the sites' uploads come in
    up, down = megabytes(traffic["bytes_in"]), megabytes(traffic["bytes_out"])
    work_line = f"{_work_so_far(status)}; {up} up, {down} down"
    if status.get("cost"):
        work_line += f", cost {status['cost']:.2f}"
    if status["repeated_items"]:
        work_line += f"; {status['repeated_items']:,} samples repeated"
    return [sites_line, work_line]


def _work_so_far(status: Status) -> str:
    """How much was trained: in tokens if the run's budget is in tokens, otherwise in steps."""
    if status.get("budget_steps") or status.get("length") == "unknown":
        steps = status["merged_steps"]
        share = f", {share_merged(status)} of all trained steps" if steps else ""
        return f"{short_count(steps)} steps merged{share}"
    tokens_per_s = short_count(round(status["health"]["tokens_per_s"]))
    return (
        f"{short_count(status['trained'])} tokens, {share_merged(status)} merged, {tokens_per_s}/s"
    )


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
    if run.parent == RUNS:  # `atoll up` keeps its runs there
        return f"next: atoll down {run.name}"
    place = address_of(run)
    if run.is_dir() or is_bucket(place):
        return f"next: atoll export {place} --out model"
    return "next, on the syncer's machine: atoll export RUN_FOLDER --out model"
