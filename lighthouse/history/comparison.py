"""Compares the report of a run with that of a baseline, such as the same job without faults. Pure."""

from __future__ import annotations

from typing import Any, NamedTuple

from lighthouse.history.step_unit import StepUnit

_COMPARED_SHARE = 0.1
"""The losses are compared over this last share of the common steps, because a single step's loss is noisy."""


class _Stretch(NamedTuple):
    """The mean loss of the training steps after ``start``, up to ``end``."""

    start: int
    end: int
    loss: float | None


def with_baseline(report: dict[str, Any], baseline: dict[str, Any], name: str) -> dict[str, Any]:
    """Return ``report`` with the curves of ``baseline``, and a sentence that compares the losses."""
    comparison = _compare(_stretches(report), _stretches(baseline))
    return report | {"baseline": {"name": name, "points": baseline["points"], "comparison": comparison}}


def _stretches(report: dict[str, Any]) -> list[_Stretch]:
    """Return the loss curve without the steps that a total loss has undone."""
    unit = StepUnit(report["steps_per_commit"])
    stretches: list[_Stretch] = []
    for point in report["points"]:
        end = unit.steps(point["step"])
        while stretches and stretches[-1].end >= end:
            stretches.pop()
        start = stretches[-1].end if stretches else unit.steps(point["step"] - 1)
        stretches.append(_Stretch(start, end, point["loss"]))
    return stretches


def _compare(ours: list[_Stretch], theirs: list[_Stretch]) -> str:
    if not (ours and theirs and ours[0].start < theirs[-1].end and theirs[0].start < ours[-1].end):
        return "The losses are not compared, because the runs have no step in common."
    first = max(ours[0].start, theirs[0].start)
    end = min(ours[-1].end, theirs[-1].end)
    wanted = end - _COMPARED_SHARE * (end - first)
    # Begin at a point of the coarser curve, so that both means cover the same steps.
    start = max(
        first, min(max(one.start for one in curve if one.start <= wanted) for curve in (ours, theirs))
    )
    steps = f"steps {start + 1} to {end}" if end > start + 1 else f"step {end}"
    loss = _mean(ours, start, end)
    other = _mean(theirs, start, end)
    if loss is None or other is None:
        which = "this run" if loss is None else "the baseline"
        return f"The losses are not compared, because {which} has logged no finite loss for {steps}."
    change = f" ({100 * (loss - other) / abs(other):+.2f} %)" if other else ""
    return f"Mean training loss of {steps}: {loss:.5g}, against {other:.5g} in the baseline{change}."


def _mean(curve: list[_Stretch], start: int, end: int) -> float | None:
    total = 0.0
    for stretch in curve:
        if (steps := min(end, stretch.end) - max(start, stretch.start)) > 0:
            if stretch.loss is None:
                return None
            total += steps * stretch.loss
    return total / (end - start)
