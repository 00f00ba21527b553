"""The JSON document that `atoll watch --json` prints, built from a poll of the run's status.

Users' scripts rely on these keys, so a key is only renamed or removed with a line in the changelog.
The status itself is internal, and may change at any time. The fields' docstrings become the
documentation (`scripts/write_reference.py`).

A *site* trains its own copy of the model, and the *syncer* merges the sites' updates into the
shared model, one *fragment* (a part of the model) at a time.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from atoll.common.observe.account import account_in
from atoll.common.observe.status import HealthStatus, LearnerStatus, is_at_rest
from atoll.common.watcher import Poll


@dataclass(frozen=True)
class SiteSummary:
    """The state and progress of one site."""

    state: str
    """`live`, `busy` or `away`, or `left` while its last work is merged."""
    trouble: str | None
    """What is wrong with this site, if anything."""
    process: str
    """An ID that changes whenever the site's command starts again."""
    step: int
    """The number of steps that the site has taken since it last joined."""
    step_s: float | None
    """The site's seconds per step."""
    tokens: int
    """The tokens trained since the site last joined. A model without tokens counts inputs."""
    merged_tokens: int
    """How many of the site's `tokens` are in the model."""
    share: float
    """The site's share of all the training that is in the model, from 0 to 1."""
    figures: dict[str, float]
    """The site's latest metrics: `loss`, and any others that its training loop reports."""
    up_mbit_s: float | None
    """The site's measured upload speed to the syncer."""
    down_mbit_s: float | None
    """The site's measured download speed from the syncer."""
    bytes_up: int
    """The bytes that the site has uploaded since it connected."""
    bytes_down: int
    """The bytes that the site has downloaded since it connected."""


@dataclass(frozen=True)
class RunSummary:
    """The last known state of a run."""

    run: str
    """The run's name."""
    state: str
    """The [run's state](glossary.md#run-states): `starting`, `healthy`, `degraded`, `stopped`,
    `ending`, `finished`, `incomplete`, `suspended` or `unknown`."""
    why: str | None
    """The reason for `state`, and what to do. This text is for people, and may change."""
    answers: bool
    """Whether the syncer has just answered. If not, the metrics are the last known ones."""
    silent_s: float
    """How long the syncer has been silent."""
    syncer_epoch: int | None
    """A number that grows whenever a syncer starts."""
    progress: float | None
    """How much of the run is trained, from 0 to 1, unless its length is unknown."""
    left_s: float | None
    """The estimated time until the run ends."""
    merged_steps: int | None
    """How many of one machine's steps are in the model, unless the run's length is in tokens."""
    budget_steps: int | None
    """The run's length, in the same unit as `merged_steps`."""
    trained_tokens: int | None
    """The tokens that all sites together have trained on."""
    merged_tokens: int | None
    """How many of `trained_tokens` are in the model."""
    tokens_per_s: float | None
    """The speed of all sites together."""
    merges: int | None
    """How many merges there have been. Each merge updates one fragment of the model."""
    last_merge_s: float | None
    """How long ago the last merge was."""
    sync_interval_steps: int | None
    """The steps between two merges of a fragment: H, or more if the links need it."""
    bytes_up: int | None
    """The bytes that the sites have uploaded since the syncer started."""
    bytes_down: int | None
    """The bytes that the sites have downloaded since the syncer started."""
    cost: float | None
    """What the run has cost, by the prices in its run file."""
    changes: list[str]
    """What Atoll [changes](../concepts/overview.md) in the training, in sentences."""
    findings: list[str]
    """How many samples each site has trained on, and whether batches differ, in sentences."""
    warnings: list[str]
    """Problems that don't change `state`, in sentences."""
    missing: list[str]
    """The names of the sites that the run is waiting for."""
    sites: dict[str, SiteSummary]
    """The sites that take part, by name."""


def is_silence_explained(poll: Poll) -> bool:
    """Whether the poll's health already explains why the syncer doesn't answer.

    For a run of `atoll up`, the launcher asks the run's machines, and then sets the state "unknown"
    with a reason (`launcher/overview.py`).
    """
    return poll.status.get("health", {}).get("state") == "unknown"


def json_summary(poll: Poll, name: str) -> dict[str, Any]:
    """The `RunSummary` of the run called `name`, as a dictionary for JSON."""
    status = poll.status
    account = account_in(status)  # has each site's share of the training
    health: HealthStatus = status.get("health", {})
    # A silent syncer's last verdict is stale, unless the run is at rest (ended or suspended).
    if not (poll.answers or is_at_rest(poll.status) or is_silence_explained(poll)):
        health = {**health, "state": "unknown", "why": poll.why}
    traffic = status.get("counts", {})  # "in" and "out" are as the syncer sees them
    is_in_steps = bool(status.get("budget_steps"))
    is_length_known = status.get("length") != "unknown"
    run = RunSummary(
        run=name,
        state=health.get("state", "unknown"),
        why=health.get("why") or None,
        answers=poll.answers,
        silent_s=round(poll.silent_s, 1),
        syncer_epoch=status.get("epoch"),
        progress=health.get("progress") if is_length_known else None,
        left_s=health.get("left_s"),
        merged_steps=status["merged_steps"] if is_in_steps or not is_length_known else None,
        budget_steps=status["budget_steps"] if is_in_steps and is_length_known else None,
        trained_tokens=status.get("trained"),
        merged_tokens=status.get("merged"),
        tokens_per_s=health.get("tokens_per_s"),
        merges=status.get("tally", {}).get("merges"),
        last_merge_s=health.get("last_merge_s"),
        sync_interval_steps=status.get("sync_interval"),
        bytes_up=traffic.get("bytes_in"),
        bytes_down=traffic.get("bytes_out"),
        cost=status.get("cost"),
        changes=status.get("changes", []),
        findings=status.get("findings", []),
        warnings=status.get("warnings", []),
        missing=status.get("missing", []),
        sites={
            site: _site_summary(learner, account.share_of(site))
            for site, learner in status.get("learners", {}).items()
        },
    )
    return asdict(run)


def _site_summary(learner: LearnerStatus, share: float) -> SiteSummary:
    return SiteSummary(
        state=learner["state"],
        trouble=learner.get("trouble") or None,
        process=learner.get("process", ""),
        step=learner["step"],
        step_s=learner["step_s"] or None,
        tokens=learner["tokens"],
        merged_tokens=learner.get("in_model", 0),  # "merged" would also count lost work
        share=share,
        figures=dict(learner.get("figures", {})),
        up_mbit_s=learner.get("up_mbit_s") or None,
        down_mbit_s=learner.get("down_mbit_s") or None,
        bytes_up=learner.get("bytes_in", 0),
        bytes_down=learner.get("bytes_out", 0),
    )
