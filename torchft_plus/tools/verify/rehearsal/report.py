"""Judges a rehearsal, and writes its report. Pure.

The report is meant for a public bug report, so it has no command line and no variables.

Our ranks may seem to use less host memory than the stock job's, because a forked rank does not count the libraries that it
has not touched.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.state_ways import COMMUNICATOR, DOWNLOAD, describe_way
from lighthouse.history.summary import Summary
from lighthouse.history.summary_text import reservation_lines
from lighthouse.history.units import duration
from torchft_plus.core.config import RunFile
from torchft_plus.core.process.recorder_notes import COMPARED_STEPS
from torchft_plus.tools.render.slurm import WARNING_S
from torchft_plus.tools.verify.claims import (
    LEFT_OUT,
    ONLY_FAILURES,
    accepted_causes,
    cause_of_halt,
    known_differences,
)
from torchft_plus.tools.verify.rehearsal.measurements import Measurements, Memory, Span, usual_step_s
from torchft_plus.tools.verify.rehearsal.stages import Stage, Stages
from torchft_plus.tools.verify.steps import Agreement
from torchft_plus.tools.verify.verdict import Outcome

_NEAR = 0.5
"""A time above this share of its limit leaves too little room for a worse day."""


@dataclass(frozen=True, slots=True)
class StockTiming:
    """The result of timing the stock job."""

    step_s: float | None = None
    memory: Memory = field(default_factory=Memory)
    blocker: str = ""
    """Why there is no ``step_s``."""


@dataclass(frozen=True, slots=True)
class _Limit:
    seconds: float
    setting: str


def conclude(
    run: RunFile, stages: Stages, summary: Summary | None, stock: StockTiming, steps: Agreement
) -> tuple[Outcome, str]:
    """Return the exit status and the report. ``summary`` is None if the Lighthouse did not start."""
    if stages.refusal:
        return Outcome.INCONCLUSIVE, f"Inconclusive: {stages.refusal}."
    measured = stages.measurements
    limits = _limits(run)
    near = [span for span, limit in limits.items() if measured.seconds.get(span, 0.0) > _NEAR * limit.seconds]
    outcome, verdict = _verdict(stages, summary)
    if outcome is Outcome.SAFE and near:
        outcome = Outcome.NEAR_A_LIMIT
        advice = (
            f"{span.value} took {duration(measured.seconds[span])}, so raise {limits[span].setting}"
            for span in near
        )
        verdict = f"Near a limit: {'; '.join(advice)}."
    if summary is not None:
        outcome, verdict = _with_stock(outcome, verdict, summary, steps, _exemption(run, measured))
    times = [("longest time", "measured", "limit")]
    for span in filter(measured.seconds.__contains__, Span):
        limit = f"{duration(limits[span].seconds)} ({limits[span].setting})" if span in limits else "-"
        times.append((span.value, duration(measured.seconds[span]), limit + "  NEAR" * (span in near)))
    parts = (
        _table(_setting_rows(run, measured)),
        _table([(stage.value, _state(stages, place)) for place, stage in enumerate(stages.planned)])
        + _skipped_lines(stages),
        _comparison(steps),
        _table(times),
        _table(_cost_rows(measured, stock))
        + [f"The stock job was not timed: {stock.blocker}."] * bool(stock.blocker),
        [f"Warning: {text}" for text in measured.warnings],
        reservation_lines(summary.coded_reservations) if summary else [],
        [verdict],
    )
    return outcome, "\n\n".join("\n".join(lines) for lines in parts if lines)


def _limits(run: RunFile) -> dict[Span, _Limit]:
    table = run.fault_tolerance
    busy = _Limit(table.busy_timeout_ms / 1000, "busy_timeout_ms")
    build_ms = max(table.build_timeout_ms or 0, table.timeouts.configure_ms)
    is_warned = run.launch.cluster.traits.has_batch_jobs and busy.seconds > WARNING_S
    return {
        Span.START: _Limit(3 * busy.seconds, busy.setting),
        Span.BUILD: _Limit(build_ms / 1000, "build_timeout_ms"),
        Span.STEP: _Limit(table.timeout_ms / 1000, "timeout_ms"),
        Span.SAVE: busy,
        Span.STOP: _Limit(WARNING_S, "--warning-s from its default") if is_warned else busy,
    }


def _verdict(stages: Stages, summary: Summary | None) -> tuple[Outcome, str]:
    """The text for ``SAFE`` has no heading, because the stages alone do not decide about a pass."""
    if summary is None:
        return Outcome.UNSAFE, "Failed: the Lighthouse did not start."
    if stages.failure:
        return Outcome.UNSAFE, f"Failed: {stages.failure}."
    if summary.divergences or summary.forked_steps or not summary.digests.good:
        return Outcome.UNSAFE, "Failed: the groups' states differ, or could not be compared."
    if stages.passed == stages.planned and stages.doubt:
        return Outcome.INCONCLUSIVE, f"Inconclusive: {stages.doubt}."
    if stages.passed == stages.planned:
        stage = "each stage but those with a dead link" if stages.skipped else "each stage"
        if Stage.LEAVE_OUT in stages.passed and stages.skipped:
            stage = "each stage but the return after a dead link"
        return Outcome.SAFE, f"the job has survived {stage}, and no time is near its limit."
    if summary.finished:
        end = stages.measurements.unit.name(summary.steps)
        return (
            Outcome.INCONCLUSIVE,
            f"Inconclusive: the job ended at {end}, before the rehearsal did. Let it train for longer.",
        )
    return Outcome.UNSAFE, f"Failed: {summary.reason.rstrip('.')}."


def _exemption(run: RunFile, measured: Measurements) -> str:
    """Return why the user has asked for a job that needs no comparison, if so."""
    if not run.launch.compare_with_stock:
        return LEFT_OUT
    return "DiLoCo and LocalSGD train another model by design" if measured.unit.is_sync else ""


def _with_stock(
    outcome: Outcome, verdict: str, summary: Summary, steps: Agreement, exemption: str
) -> tuple[Outcome, str]:
    """Only a failed stage matters more than a difference from the stock job, unless the difference has stopped the job."""
    if summary.halted_for:
        return Outcome.NOT_STOCK, f"Not stock: the job has stopped itself: {cause_of_halt(summary.reason)}."
    if outcome is Outcome.UNSAFE:
        return outcome, verdict
    has_passed = outcome is Outcome.SAFE
    other = f" As for failures, {verdict}" if has_passed else f" {verdict}"
    if summary.unaccepted:
        found = known_differences(summary.unaccepted, summary.coded_reservations)
        return Outcome.NOT_STOCK, f"Not stock: {found}.{other}"
    if steps.differences:
        sentences = [
            f"Not stock: {'; '.join(steps.differences)}.",
            *accepted_causes(summary.coded_reservations),
        ]
        return Outcome.NOT_STOCK, " ".join(sentences) + ("" if has_passed else other)
    if steps.covers_training:
        rest = " See above for what else was not compared." if steps.not_compared else ""
        return outcome, (
            f"{'Passed: ' * has_passed}{verdict} The stock job has the same {', '.join(steps.equal)}."
            f" Its weights and its steps after the first {COMPARED_STEPS} were not compared.{rest}"
        )
    if exemption:
        heading = "Passed without a comparison: " * has_passed
        return outcome, f"{heading}{verdict} No step was compared, because {exemption}."
    return (
        Outcome.INCONCLUSIVE,
        f"Inconclusive: the job was not compared with the stock job's {steps.omissions}. {ONLY_FAILURES}.{other}",
    )


def _comparison(steps: Agreement) -> list[str]:
    return [
        *(_table([("equal to the stock job's", ""), *steps.equal.items()]) if steps.equal else []),
        *(f"Different from the stock job: {text}." for text in steps.differences),
        *steps.advice,
        *(f"Not compared with the stock job's {text}." for text in steps.not_compared),
    ]


def _state(stages: Stages, place: int) -> str:
    if place < len(stages.passed):
        return "passed"
    return "FAILED" if stages.failure and place == len(stages.passed) else "not completed"


def _skipped_lines(stages: Stages) -> list[str]:
    what = "The return after a dead link" if Stage.LEAVE_OUT in stages.passed else "A dead link"
    return [f"{what} was not rehearsed: {stages.skipped}."] if stages.skipped else []


def _setting_rows(run: RunFile, measured: Measurements) -> list[tuple[str, ...]]:
    launch = run.launch
    layout = f"{launch.replicas} x {launch.ranks_per_replica} ranks, backend {launch.cluster.backend}"
    versions = ((name, " and ".join(sorted(found))) for name, found in measured.versions.items())
    networks = (("state served on", network) for network in sorted(measured.networks))
    return [("groups", layout), ("device", measured.memory.device or "CPU"), *networks, *versions]


def _cost_rows(measured: Measurements, stock: StockTiming) -> list[tuple[str, ...]]:
    step_s = usual_step_s(measured.steps_s)
    ours = measured.memory
    ratio = f" ({step_s / stock.step_s:.2f} x)" if step_s and stock.step_s else ""
    rows: list[tuple[str, ...]] = [
        ("cost", "this job", "stock job"),
        ("usual step", duration(step_s) + ratio, duration(stock.step_s)),
        ("peak host memory of a rank", _size(ours.peak_bytes), _size(stock.memory.peak_bytes)),
    ]
    if ours.device:
        what = f"peak GPU memory, of {_size(ours.device_bytes)}"
        rows.append((what, _size(ours.device_peak_bytes), _size(stock.memory.device_peak_bytes)))
    rows.append(("state that a rank receives", _size(measured.state_bytes), "-"))
    for way in (DOWNLOAD, COMMUNICATOR):
        rate = "not used"
        if event := measured.longest_transfers.get(way):
            rate = f"{event.integer('size_bytes') / event.number('seconds') / 1e6:,.1f} MB/s"
        rows.append((f"rate of the state {describe_way(way, '')}", rate, "-"))
    return rows


def _size(size_bytes: int) -> str:
    return f"{size_bytes / 1e6:,.1f} MB" if size_bytes else "-"


def _table(rows: list[tuple[str, ...]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
