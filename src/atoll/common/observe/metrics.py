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


def _labeled_gauge(label: str, name: str, help_text: str, values: Mapping[str, float]) -> Metric:
    """A gauge with one label, and a sample for each key of `values`."""
    gauge = GaugeMetricFamily(name, help_text, labels=[label])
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
        help_text = "Seconds from the end of a round until its merge is saved"
        yield SummaryMetricFamily("atoll_merge_seconds", help_text, merges, merge_s)
        yield CounterMetricFamily("atoll_bytes_in", "Bytes received in uploads", counts["bytes_in"])
        yield CounterMetricFamily("atoll_bytes_out", "Bytes sent in downloads", counts["bytes_out"])
        yield CounterMetricFamily("atoll_snapshots", "Snapshots written", counts["snapshots"])
        refused = CounterMetricFamily("atoll_refused", "Refusals by code", labels=["code"])
        for code, count in sorted(counts["refused"].items()):
            refused.add_metric([code], count)
        yield refused
        help_text = "Memory used by uploads waiting to be merged"
        yield GaugeMetricFamily("atoll_upload_bytes", help_text, memory["used_bytes"])
        help_text = "Control connections"
        yield GaugeMetricFamily("atoll_connections", help_text, self._status["connections"])
        # This epoch counts the syncers that have served the run. For the data, see `data_pass`.
        yield GaugeMetricFamily("atoll_epoch", "Epoch of this syncer", self._status["epoch"])
        health = self._status["health"]
        help_text = "1 for the run's current state; see 'health' in /api/status for the reason"
        states = {state: state == health["state"] for state in STATES}
        yield _labeled_gauge("state", "atoll_health", help_text, states)
        if health["last_merge_s"] is not None:
            help_text = "Seconds since the last merge"
            yield GaugeMetricFamily("atoll_last_merge_seconds", help_text, health["last_merge_s"])

    def _run(self) -> Iterator[Metric]:
        """The metrics of the training as a whole. There are none until a learner has joined."""
        status = self._status
        if "tally" not in status:  # the counts of rounds; absent until a learner has joined
            return
        for name in ("live", "busy", "away"):
            help_text = f"Learners that are {name}"
            yield GaugeMetricFamily(f"atoll_learners_{name}", help_text, status[name])
        help_text = "Share of the live learners in an average merge"
        yield GaugeMetricFamily("atoll_participation", help_text, status["participation"])
        help_text = "Sites that are connected or missing"
        yield GaugeMetricFamily("atoll_sites_expected", help_text, status["expected"])
        help_text = "Missing sites; see 'missing' in /api/status"
        yield GaugeMetricFamily("atoll_sites_missing", help_text, len(status["missing"]))
        tokens = {
            "trained": status["trained"],
            "merged": status["merged"],
            "budget": status["budget"],
        }
        for name, count in tokens.items():
            yield GaugeMetricFamily(f"atoll_tokens_{name}", f"Token count: {name}", count)
        help_text = "Shared items that were trained on more than once"
        yield CounterMetricFamily("atoll_repeated_items", help_text, status["repeated_items"])
        help_text = "Ranges of shared data currently leased to learners"
        yield GaugeMetricFamily("atoll_leases_held", help_text, status["leases_held"])
        help_text = "Current epoch of the shared data"
        yield GaugeMetricFamily("atoll_data_pass", help_text, status["data_pass"])
        for name in ("merges", "solo", "abandoned"):
            count = status["tally"][name]
            yield CounterMetricFamily(f"atoll_rounds_{name}", f"Rounds: {name}", count)
        versions = {
            str(fragment["fragment"]): fragment["version"] for fragment in status["fragments"]
        }
        yield _labeled_gauge("fragment", "atoll_fragment_version", "Version", versions)

    def _learners(self) -> Iterator[Metric]:
        """Each learner's steps, step time, and the metrics that its training loop reports."""
        step = GaugeMetricFamily("atoll_learner_step", "Steps taken", labels=["learner"])
        step_time = GaugeMetricFamily("atoll_learner_step_seconds", "Step time", labels=["learner"])
        help_text = "Loss, and metrics from learner.show"
        shown = GaugeMetricFamily("atoll_learner_figure", help_text, labels=["learner", "figure"])
        for name, learner in self._status.get("learners", {}).items():
            step.add_metric([name], learner["step"])
            step_time.add_metric([name], learner["step_s"])
            for metric, value in learner["figures"].items():
                shown.add_metric([name, metric], value)
        yield from (step, step_time, shown)
