"""What `atoll watch --json` prints.

Scripts rely on these keys, so a key is only renamed or removed with a line in the changelog. The
status that they are taken from is internal, and may change at any time. The fields' docstrings are
the documentation (`scripts/write_reference.py`).
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any

from atoll.common.observe.account import account_in
from atoll.common.observe.status import HealthStatus, LearnerStatus, is_at_rest
from atoll.common.watcher import Poll


@dataclass(frozen=True)
class SiteSummary:
    """A site that takes part."""

    state: str
    """`live`, `busy` or `away`, or `left` while its last work is merged."""
    trouble: str | None
    """What is wrong with this site."""
    process: str
    """An ID that changes whenever the site's command starts again."""
    step: int
    """The steps that it has taken since it last joined."""
    step_s: float | None
    """How long one of them takes."""
    tokens: int
    """The tokens in those steps. For a model without tokens, these are its inputs."""
    merged_tokens: int
    """How many of them are in the model."""
    share: float
    """Its part of all the training that is in the model, from 0 to 1."""
    figures: dict[str, float]
    """Its latest `loss`, and whatever else its loop shows."""
    up_mbit_s: float | None
    """The measured speed of its link to the syncer."""
    down_mbit_s: float | None
    """The same from the syncer."""
    bytes_up: int
    """What it has uploaded since it connected."""
    bytes_down: int
    """What it has downloaded since then."""


@dataclass(frozen=True)
class RunSummary:
    """A run, as it was last seen."""

    run: str
    """The run's name."""
    state: str
    """The [verdict](running.md#watch-it): `starting`, `healthy`, `degraded`, `stopped`, `ending`,
    `finished`, `incomplete`, `suspended` or `unknown`."""
    why: str | None
    """The reason for it, and what to do. This is for people, and its words may change."""
    answers: bool
    """Whether the syncer has just answered. If not, the figures are the last known ones."""
    silent_s: float
    """For how long it has been silent."""
    syncer_epoch: int | None
    """A number that grows whenever a syncer starts."""
    progress: float | None
    """How much of the run is trained, from 0 to 1, unless its length is unknown."""
    left_s: float | None
    """An estimate of the time until its end."""
    merged_steps: int | None
    """How many of one machine's steps are in the model, unless the run's length is in tokens."""
    budget_steps: int | None
    """The run's length in those steps."""
    trained_tokens: int | None
    """What all sites have trained on."""
    merged_tokens: int | None
    """How much of that is in the model."""
    tokens_per_s: float | None
    """The speed of all sites together."""
    merges: int | None
    """How many merges there have been. Each is of one fragment of the model."""
    last_merge_s: float | None
    """How long ago the last merge was."""
    sync_interval_steps: int | None
    """The steps between two merges of a fragment: H, or more if the links need it."""
    bytes_up: int | None
    """What the sites have uploaded since the syncer started."""
    bytes_down: int | None
    """What they have downloaded."""
    cost: float | None
    """What the run has cost, by the prices in its run file."""
    changes: list[str]
    """What Atoll [changes](changes.md) in the training, in sentences."""
    findings: list[str]
    """What the sites' models have received, in sentences."""
    warnings: list[str]
    """Problems that don't change the verdict, in sentences."""
    missing: list[str]
    """The names of the sites that the run is waiting for."""
    sites: dict[str, SiteSummary]
    """The sites that take part, by name."""


def is_over(poll: Poll) -> bool:
    """Whether the run has ended, or is suspended."""
    return is_at_rest(poll.status)


def is_silence_explained(poll: Poll) -> bool:
    """Whether the run's places have said why its syncer is silent."""
    return poll.status.get("health", {}).get("state") == "unknown"


def json_summary(poll: Poll, name: str) -> dict[str, Any]:
    """A `RunSummary` in plain values."""
    status, account = poll.status, account_in(poll.status)
    health: HealthStatus = status.get("health", {})
    if not (poll.answers or is_over(poll) or is_silence_explained(poll)):
        health = {**health, "state": "unknown", "why": poll.why}
    counts, has_steps = status.get("counts", {}), bool(status.get("budget_steps"))
    is_known = status.get("length") != "unknown"
    run = RunSummary(
        run=name,
        state=health.get("state", "unknown"),
        why=health.get("why") or None,
        answers=poll.answers,
        silent_s=round(poll.silent_s, 1),
        syncer_epoch=status.get("epoch"),
        progress=health.get("progress") if is_known else None,
        left_s=health.get("left_s"),
        merged_steps=status["merged_steps"] if has_steps or not is_known else None,
        budget_steps=status["budget_steps"] if has_steps and is_known else None,
        trained_tokens=status.get("trained"),
        merged_tokens=status.get("merged"),
        tokens_per_s=health.get("tokens_per_s"),
        merges=status.get("tally", {}).get("merges"),
        last_merge_s=health.get("last_merge_s"),
        sync_interval_steps=status.get("sync_interval"),
        bytes_up=counts.get("bytes_in"),
        bytes_down=counts.get("bytes_out"),
        cost=status.get("cost"),
        changes=status.get("changes", []),
        findings=status.get("findings", []),
        warnings=status.get("warnings", []),
        missing=status.get("missing", []),
        sites={
            site: _site(learner, account.share_of(site))
            for site, learner in status.get("learners", {}).items()
        },
    )
    return asdict(run)


def _site(learner: LearnerStatus, share: float) -> SiteSummary:
    return SiteSummary(
        state=learner["state"],
        trouble=learner.get("trouble") or None,
        process=learner.get("process", ""),
        step=learner["step"],
        step_s=learner["step_s"] or None,
        tokens=learner["tokens"],
        merged_tokens=learner.get("in_model", 0),  # its `merged` also counts lost work
        share=share,
        figures=dict(learner.get("figures", {})),
        up_mbit_s=learner.get("up_mbit_s") or None,
        down_mbit_s=learner.get("down_mbit_s") or None,
        bytes_up=learner.get("bytes_in", 0),
        bytes_down=learner.get("bytes_out", 0),
    )
