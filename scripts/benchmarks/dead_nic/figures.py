"""The figures of a job of ``bench dead-nic``. Pure. Times are in seconds since the fault."""

from __future__ import annotations

from itertools import pairwise
from statistics import mean

from benchmarks.harness.bench import Result


def normal_step_s(result: Result, name: str) -> float:
    """Return the mean time of the steps before the fault."""
    ends_s = [step["end_s"] for step in result["jobs"][name]["steps"] if step["end_s"] <= 0]
    return mean(end_s - begin_s for begin_s, end_s in pairwise(ends_s))


def pause_s(result: Result, name: str) -> float | None:
    """Return the time until the first commit after the fault, or None if there was none."""
    return min((step["end_s"] for step in _after_fault(result, name)), default=None)


def goodput(result: Result, name: str) -> float:
    """Return the batches committed after the fault, over those that all groups would compute in normal steps."""
    return _share(result, name, _after_fault(result, name), result["settings"]["seconds"])


def later_goodput(result: Result, name: str) -> float:
    """Return the goodput from the first commit after the fault to the last one."""
    steps = _after_fault(result, name)
    if len(steps) < 2:
        return 0.0
    return _share(result, name, steps[1:], steps[-1]["end_s"] - steps[0]["end_s"])


def _after_fault(result: Result, name: str) -> list[dict[str, float]]:
    return [step for step in result["jobs"][name]["steps"] if step["end_s"] > 0]


def _share(result: Result, name: str, steps: list[dict[str, float]], seconds: float) -> float:
    possible = result["settings"]["groups"] * seconds / normal_step_s(result, name)
    return sum(step["batches"] for step in steps) / possible
