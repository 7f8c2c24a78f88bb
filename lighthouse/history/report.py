"""The JSON report behind the dashboard, ``top``, ``report`` and the metrics (docs/monitoring.md). Pure."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Container, Sequence
from dataclasses import asdict, replace
from typing import Any

from lighthouse.core.forming import natural
from lighthouse.history.charts import USEFUL, Charts, GroupChart, Point
from lighthouse.history.event import Event
from lighthouse.history.marks import KEPT, Mark
from lighthouse.history.model_reservations import known_so_far
from lighthouse.history.progress import CONNECTED, Activity, ReplicaProgress
from lighthouse.history.run import RunHistory
from lighthouse.history.stack_text import finding_of, stack_lines
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.summary_text import summary_lines
from lighthouse.history.suspects import Suspect
from lighthouse.history.timeline import Failure
from lighthouse.history.workers import WorkerRecord
from lighthouse.pb.lighthouse_pb2 import ReaderStatus

SCHEMA = 1
LAST_FAILURES = 50


def report_of(
    history: RunHistory,
    job_id: str = "",
    now_s: float | None = None,
    waiting: str = "",
    silent: Container[str] = (),
    readers: Sequence[ReaderStatus] = (),
) -> dict[str, Any]:
    """Build the report. All values are JSON-serializable and finite.

    Args:
        history: The run's history.
        job_id: The job's name.
        now_s: The current Unix time for a live run. Defaults to the time of the last event.
        waiting: What the Lighthouse is waiting for.
        silent: The groups whose heartbeats are missing. The events cannot show this.
        readers: The readers of published weights, which only the Lighthouse knows.
    """
    charts = history.charts
    summary = history.summary()
    is_over = history.end() is not None
    if not is_over:
        summary.set_reservations(known_so_far(history.record))
    now_s = charts.latest if now_s is None or is_over else now_s
    # Shutdown takes seconds, which must not lower the speed of a finished run.
    rates = _rates(charts, charts.recent[-1].time if is_over and charts.recent else now_s)
    # Without a launcher nothing restarts the groups, so stop charging idle time once all are gone.
    if not history.record.has_launcher and not any(
        replica.state in CONNECTED for replica in history.progress.replicas.values()
    ):
        rates["goodput"] = _ratio(charts.account.get(USEFUL, 0.0), sum(charts.account.values()))
    last_failures = {failure.replica_id: failure for failure in summary.failures}
    replicas = {
        name: replace(replica, state=_state(replica, name in silent))
        for name, replica in history.progress.included.items()
    }
    slow = charts.slow()
    suspects = history.record.absences.suspects
    nodes = history.record.nodes
    tokens = charts.recent[-1].tokens / max(1, charts.recent[-1].members) if charts.recent else 0.0
    communicator_failures = list(history.record.communicator_failures.recent)
    returning = set[str]() if is_over else replicas.keys() - history.ended_groups
    report: dict[str, Any] = {
        "schema": SCHEMA,
        "job_id": job_id,
        "began": charts.began,
        "time": now_s,
        "state": "finished" if summary.finished else "ended" if is_over else "running",
        "exit_code": summary.exit_code if is_over else None,
        "stopped": summary.stopped,
        "waiting": waiting,
        "replicas": sum(not replica.removed for replica in replicas.values()),
        "max_replicas": (history.description and history.description.integer("max_replicas")) or None,
        "steps": summary.steps,
        "steps_wanted": summary.steps_wanted,
        "steps_per_commit": summary.steps_per_commit,
        "loss": _finite(charts.loss),
        "grad_norm": _reading(charts.grad_norm, "grad_norm"),
        "validation_loss": _reading(charts.validation, "loss"),
        "checkpoint": _checkpoint(history),
        "tokens": _finite(charts.tokens),
        **rates,
        "eta_s": _finite(history.eta_s(now_s)),
        "account_s": dict(sorted(charts.account.items(), key=lambda item: -item[1])),
        "groups": [
            _group(replicas[name], charts.groups[name], last_failures.get(name), slow.get(name), tokens)
            for name in sorted(replicas, key=natural)
        ],
        "workers": _workers(history, readers),
        "hosts": _hosts(charts, suspects.host_faults),
        "nodes": {host: node for host, node in nodes.names.items() if nodes.label(host) != host},
        "suspects": [_suspect(one) for one in suspects.current.values()],
        "failure_count": summary.failure_count,
        "failures": [
            _failure(recent, recent.healed, recent.replica_id in returning)
            for recent in summary.failures[-LAST_FAILURES:]
        ],
        "communicator_failure_count": summary.communicator_failure_count,
        "communicator_failures": [
            _failure(recent, recent.after("continued") is not None, not is_over)
            for recent in communicator_failures[-LAST_FAILURES:]
        ],
        "stacks": [
            asdict(finding_of(event, nodes)) | {"lines": stack_lines(event, in_full=True, nodes=nodes)}
            for event in history.record.recent_stacks
        ],
        "lost_step_count": summary.lost_step_count,
        "total_loss_count": len(summary.total_losses),
        "rolled_back_step_count": summary.rolled_back_step_count,
        "unequal_digest_count": summary.digests.unequal,
        "divergence_count": len(summary.divergences),
        "unseen_event_count": history.record.unseen_events,
        "points": [_point(point) for point in charts.points],
        "marks": _marks(charts, communicator_failures),
        "decisions": [{"time": moment, "text": text} for moment, text in charts.decisions],
        "reservations": summary.reservations if is_over else [],
        "coded_reservations": [one.as_json() for one in summary.coded_reservations],
        "unaccepted": summary.unaccepted if is_over else [],
        "halted_for": summary.halted_for,
        "stock_comparison": summary.stock_comparison and asdict(summary.stock_comparison),
        "summary": summary_lines(summary, is_over),
    }
    return with_training_steps(report)


def with_training_steps(report: dict[str, Any]) -> dict[str, Any]:
    """Return a report of any release with a count of training steps beside each count of commits."""
    unit = StepUnit(report["steps_per_commit"])

    def converted(entry: dict[str, Any]) -> dict[str, Any]:
        added: dict[str, float | None] = {
            f"training_{key}": entry[key] and unit.steps(entry[key])
            for key in ("step", "steps", "steps_wanted")
            if key in entry
        }
        if "steps_per_s" in entry:
            added["training_steps_per_s"] = entry["steps_per_s"] and _finite(
                unit.steps_per_s(entry["steps_per_s"])
            )
        return entry | added

    lists = ("groups", "failures", "communicator_failures", "points", "marks")
    return converted(report) | {key: [converted(entry) for entry in report.get(key, ())] for key in lists}


def _marks(charts: Charts, communicator_failures: Sequence[Failure]) -> list[dict[str, Any]]:
    failures = (
        Mark(one.time, one.step, "communicator", one.replica_id, one.what) for one in communicator_failures
    )
    return [asdict(mark) for mark in sorted([*charts.marks, *failures], key=lambda mark: mark.time)[-KEPT:]]


def _state(replica: ReplicaProgress, is_silent: bool) -> Activity:
    if replica.state in CONNECTED and (is_silent or replica.health.is_stuck):
        return Activity.SILENT if is_silent else Activity.STUCK
    return replica.shown_state


def _rates(charts: Charts, now_s: float) -> dict[str, float | None]:
    recent = charts.recent
    seconds = charts.recent_s(now_s)
    return {
        "since_commit_s": max(0.0, now_s - recent[-1].time) if recent else None,
        "steps_per_s": _ratio(len(recent), seconds),
        "tokens_per_s": _finite(charts.tokens_per_s(now_s)),
        "goodput_now": _ratio(sum(point.useful_s for point in recent), seconds),
        "goodput": _ratio(
            charts.account.get(USEFUL, 0.0), sum(charts.account.values()) + charts.idle_s(now_s)
        ),
    }


def _group(
    replica: ReplicaProgress, chart: GroupChart, failure: Failure | None, slow: float | None, tokens: float
) -> dict[str, Any]:
    own_s = statistics.median(chart.own_s) if chart.own_s else None
    fetches = chart.fetches.values()
    fetch = {name: sum(event.number(name) for event in fetches) for name in ("done_bytes", "size_bytes")}
    speed = _ratio(fetch["done_bytes"], max((event.number("seconds") for event in fetches), default=0))
    return {
        "replica_id": replica.replica_id,
        "state": replica.state.value,
        "hosts": chart.hosts,
        "step": replica.step,
        "restarts": max(0, max(replica.lives, chart.starts) - 1),
        "own_step_s": own_s and round(own_s, 6),
        "own_tokens_per_s": _ratio(tokens, own_s) if own_s and tokens else None,
        "delay_s": round(chart.delay_s, 3),
        "slow_share": slow,
        "last_failure": failure and {"time": failure.time, "what": failure.what},
        "fetch": fetch | {"bytes_per_s": speed} if fetches else None,
        "states": [(round(moment, 3), state.value) for moment, state in chart.states],
    }


def _workers(history: RunHistory, readers: Sequence[ReaderStatus]) -> list[dict[str, Any]]:
    """Return the launcher's workers and all other readers, each with the weights that it holds."""
    held: dict[str, dict[str, ReaderStatus]] = {}
    for reader in sorted(
        readers, key=lambda reader: -reader.silent_ms
    ):  # A restarted one may be listed twice.
        held.setdefault(reader.worker, {})[reader.name] = reader
    records = {name: WorkerRecord("running") for name in held} | history.record.workers
    return [_worker(name, records[name], held.get(name, {})) for name in sorted(records, key=natural)]


def _worker(name: str, record: WorkerRecord, held: dict[str, ReaderStatus]) -> dict[str, Any]:
    failure = record.last_failure
    is_alive = record.state in ("running", "frozen", "unknown")
    return {
        "name": name,
        "state": record.state.replace("_", " "),
        "host": record.last.text("host") if record.last else "",
        "restarts": record.restarts,
        "last_failure": failure and {"time": failure.time, "what": failure.text("failure")},
        "weights": [
            {
                "name": weights.name,
                "step": weights.head.step,
                "age_s": weights.age_ms / 1000,
                "steps_behind": weights.steps_behind,
            }
            for _, weights in sorted(held.items())
            if is_alive and weights.HasField("head")
        ],
    }


def _suspect(suspect: Suspect) -> dict[str, Any]:
    fields = asdict(suspect)
    del fields["labels"]  # The report has ``nodes`` for that.
    return fields | {"text": suspect.text}


def _failure(failure: Failure, is_healed: bool, may_recover: bool) -> dict[str, Any]:
    moments = [
        asdict(moment) | {"label": moment.label, "detail": moment.detail} for moment in failure.moments
    ]
    is_recovering = may_recover and not (is_healed or failure.failed_again)
    return asdict(failure) | {"healed": is_healed, "recovering": is_recovering, "moments": moments}


def _reading(event: Event | None, name: str) -> dict[str, float | None] | None:
    return event and {"step": event.integer("step"), "value": _finite(event.number(name))}


def _checkpoint(history: RunHistory) -> dict[str, float] | None:
    """Return the newest checkpoint that this launch has written, and from which training can resume."""
    newest = next(iter(history.record.saves.resumable.checkpoints), None)
    return newest and {"step": history.record.unit.steps(newest.commit), "time": newest.time}


def _hosts(charts: Charts, network_faults: Counter[str]) -> list[dict[str, Any]]:
    """Return the hosts, sorted by failures and then by delay, worst first."""
    failures = charts.host_failures + network_faults
    delays_s = charts.host_delays_s
    names = sorted({*failures, *delays_s}, key=lambda name: (-failures[name], -delays_s.get(name, 0.0)))
    return [
        {"host": name, "failures": failures[name], "delay_s": round(delays_s.get(name, 0.0), 3)}
        for name in names
    ]


def _point(point: Point) -> dict[str, float | None]:
    return {
        "time": round(point.time, 3),
        "step": point.step,
        "loss": _finite(point.loss),
        "steps_per_s": _ratio(point.steps, point.seconds),
        "tokens_per_s": _ratio(point.tokens, point.seconds),
        "members": point.members,
    }


def _ratio(amount: float, seconds: float) -> float | None:
    return _finite(amount / seconds) if seconds > 0 else None


def _finite(value: float | None) -> float | None:
    return float(f"{value:.7g}") if value is not None and math.isfinite(value) else None
