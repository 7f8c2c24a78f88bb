"""Exports reports as Prometheus metrics (docs/monitoring.md). No label names an incarnation, so restarts add no
series.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, Metric, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from lighthouse.history.progress import Activity

CONTENT_TYPE = CONTENT_TYPE_LATEST
_OF_THE_RUN = {
    "steps": ("step", "The last committed step."),
    "steps_wanted": ("steps_wanted", "The committed step at which the run ends."),
    "loss": ("loss", "The loss of the last committed step."),
    "tokens": ("committed_tokens_total", "Tokens of committed steps."),
    "goodput": ("goodput_ratio", "The share of the groups' time spent on steps that were kept."),
    "goodput_now": ("recent_goodput_ratio", "Goodput over the last 20 steps."),
    "since_commit_s": ("since_commit_seconds", "Time since the last committed step."),
    "eta_s": ("remaining_seconds", "Time until the last step, at the current speed."),
    "failure_count": ("failures_total", "Failures of groups."),
    "lost_step_count": ("lost_steps_total", "Steps that a healthy group computed but could not commit."),
    "total_loss_count": ("state_losses_total", "Times that no group held the state."),
    "divergence_count": ("divergences_total", "Times that replicas were found to differ."),
    "unseen_event_count": ("unseen_events_total", "Events that were dropped in transit."),
}
_READINGS = {
    ("grad_norm", "value"): ("gradient_norm", "The last gradient norm that the trainer has logged."),
    ("validation_loss", "value"): ("validation_loss", "The last validation loss."),
    ("checkpoint", "step"): ("checkpoint_step", "The training step of the newest checkpoint."),
    ("checkpoint", "time"): ("checkpoint_timestamp_seconds", "When the newest checkpoint was written."),
}
_OF_A_GROUP = {
    "step": ("group_step", "The last step that the group has committed."),
    "restarts": ("group_restarts_total", "Restarts of the group."),
    "own_step_s": ("group_own_step_seconds", "The group's step time, excluding reduction and waiting."),
    "delay_s": ("group_delay_seconds_total", "Time for which all others have waited for this group alone."),
}


def exposition(reports: Sequence[dict[str, Any]]) -> bytes:
    """Return the metrics in Prometheus's text format."""
    registry = CollectorRegistry()
    registry.register(_Reports(reports))
    return generate_latest(registry)


def _family(name: str, text: str, labels: list[str], samples: list[tuple[list[str], float | None]]) -> Metric:
    """Build a metric family. The label is ``job_id``, because Prometheus reserves ``job``."""
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(f"torchft_plus_{name}", text, labels=["job_id", *labels])
    for values, value in samples:
        if value is not None:
            family.add_metric(values, value)
    return family


class _Reports(Collector):
    def __init__(self, reports: Sequence[dict[str, Any]]) -> None:
        self._reports = {report["job_id"]: report for report in reports}

    def collect(self) -> Iterator[Metric]:
        reports = self._reports.items()
        groups = [
            ([job, group["replica_id"]], group) for job, report in reports for group in report["groups"]
        ]
        for key, (name, text) in _OF_THE_RUN.items():
            yield _family(name, text, [], [([job], report[key]) for job, report in reports])
        for (key, part), (name, text) in _READINGS.items():
            yield _family(
                name, text, [], [([job], report[key] and report[key][part]) for job, report in reports]
            )
        for key, (name, text) in _OF_A_GROUP.items():
            yield _family(name, text, ["replica_id"], [(labels, group[key]) for labels, group in groups])
        running = [([job], report["state"] == "running") for job, report in reports]
        yield _family("running", "1 until the run has ended.", [], [*running])
        stopped = [([job], report["stopped"]) for job, report in reports]
        yield _family(
            "stopped", "1 if the run has ended on request, with its last step saved.", [], [*stopped]
        )
        codes = [([job], report["exit_code"] or 0) for job, report in reports]
        yield _family("exit_code", "The exit status of a run that has ended, and 0 until then.", [], [*codes])
        training = [(labels, group["state"] == Activity.TRAINING.value) for labels, group in groups]
        yield _family("group_training", "1 while the group contributes.", ["replica_id"], [*training])
        counts = Counter((labels[0], group["state"]) for labels, group in groups)
        states = [([job, state.value], counts[job, state.value]) for job, _ in reports for state in Activity]
        yield _family("groups", "Groups in each state.", ["state"], [*states])
        spent = [([job, cause], s) for job, report in reports for cause, s in report["account_s"].items()]
        yield _family("spent_seconds_total", "The run's time, by what it was spent on.", ["cause"], spent)
        hosts = [
            ([job, host["host"]], host["failures"]) for job, report in reports for host in report["hosts"]
        ]
        yield _family("host_failures_total", "Failures that began on the host.", ["host"], hosts)
