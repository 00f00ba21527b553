"""Converts a run's status to Prometheus metrics, which the syncer serves at `/metrics`.

Nothing is counted here: each scrape builds all metrics from the current status.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    Metric,
    SummaryMetricFamily,
)
from prometheus_client.registry import Collector

from atoll.common.observe.health import STATES
from atoll.common.observe.status import Status


def _by(label: str, name: str, text: str, values: Mapping[str, float]) -> Metric:
    """A gauge with one label."""
    gauge = GaugeMetricFamily(name, text, labels=[label])
    for key, value in values.items():
        gauge.add_metric([key], value)
    return gauge


class StatusCollector(Collector):
    """The metrics for one scrape."""

    def __init__(self, status: Status) -> None:
        self._status = status

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        yield from self._service()
        yield from self._run()
        yield from self._learners()

    def _service(self) -> Iterator[Metric]:
        """The metrics of the syncer's process: traffic, memory, refusals and health."""
        counts, memory = self._status["counts"], self._status["uploads"]
        merges, merge_s = counts["merges"], counts["merge_s"]
        text = "Seconds from the end of a round until its merge is saved"
        yield SummaryMetricFamily("atoll_merge_seconds", text, merges, merge_s)
        yield CounterMetricFamily("atoll_bytes_in", "Bytes received in uploads", counts["bytes_in"])
        yield CounterMetricFamily("atoll_bytes_out", "Bytes sent in downloads", counts["bytes_out"])
        yield CounterMetricFamily("atoll_snapshots", "Snapshots written", counts["snapshots"])
        refused = CounterMetricFamily("atoll_refused", "Refusals by code", labels=["code"])
        for code, count in sorted(counts["refused"].items()):
            refused.add_metric([code], count)
        yield refused
        text = "Memory used by uploads waiting to be merged"
        yield GaugeMetricFamily("atoll_upload_bytes", text, memory["used_bytes"])
        text = "Control connections"
        yield GaugeMetricFamily("atoll_connections", text, self._status["connections"])
        yield GaugeMetricFamily("atoll_epoch", "Epoch of this syncer", self._status["epoch"])
        health = self._status["health"]
        text = "1 for the run's current state; see 'health' in /api/status for the reason"
        states = {state: state == health["state"] for state in STATES}
        yield _by("state", "atoll_health", text, states)
        if health["last_merge_s"] is not None:
            text = "Seconds since the last merge"
            yield GaugeMetricFamily("atoll_last_merge_seconds", text, health["last_merge_s"])

    def _run(self) -> Iterator[Metric]:
        """The metrics of the training as a whole. There are none until a learner has joined."""
        status = self._status
        if "tally" not in status:
            return
        for name in ("live", "busy", "away"):
            text = f"Learners that are {name}"
            yield GaugeMetricFamily(f"atoll_learners_{name}", text, status[name])
        text = "Share of the live learners in an average merge"
        yield GaugeMetricFamily("atoll_participation", text, status["participation"])
        text = "Sites that are connected or missing"
        yield GaugeMetricFamily("atoll_sites_expected", text, status["expected"])
        text = "Missing sites; see 'missing' in /api/status"
        yield GaugeMetricFamily("atoll_sites_missing", text, len(status["missing"]))
        tokens = status["trained"], status["merged"], status["budget"]
        for name, count in zip(("trained", "merged", "budget"), tokens, strict=True):
            yield GaugeMetricFamily(f"atoll_tokens_{name}", f"Token count: {name}", count)
        text = "Shared items that were trained on more than once"
        yield CounterMetricFamily("atoll_repeated_items", text, status["repeated_items"])
        text = "Ranges of shared data currently leased to learners"
        yield GaugeMetricFamily("atoll_leases_held", text, status["leases_held"])
        text = "Current epoch of the shared data"
        yield GaugeMetricFamily("atoll_data_pass", text, status["data_pass"])
        for name in ("merges", "solo", "abandoned"):
            count = status["tally"][name]
            yield CounterMetricFamily(f"atoll_rounds_{name}", f"Rounds: {name}", count)
        versions = {
            str(fragment["fragment"]): fragment["version"] for fragment in status["fragments"]
        }
        yield _by("fragment", "atoll_fragment_version", "Version", versions)

    def _learners(self) -> Iterator[Metric]:
        """Each learner's steps, step time, and the metrics that its training loop reports."""
        step = GaugeMetricFamily("atoll_learner_step", "Steps taken", labels=["learner"])
        step_time = GaugeMetricFamily("atoll_learner_step_seconds", "Step time", labels=["learner"])
        text = "Loss, and metrics from learner.show"
        shown = GaugeMetricFamily("atoll_learner_figure", text, labels=["learner", "figure"])
        for name, learner in self._status.get("learners", {}).items():
            step.add_metric([name], learner["step"])
            step_time.add_metric([name], learner["step_s"])
            for metric, value in learner["figures"].items():
                shown.add_metric([name, metric], value)
        yield from (step, step_time, shown)
