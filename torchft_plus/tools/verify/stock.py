"""Compares a whole run without kills with the stock job, which runs under plain torchrun on as many ranks. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from torchft_plus.tools.verify.compare import Difference
from torchft_plus.tools.verify.steps import PLANNED, compare_steps
from torchft_plus.tools.verify.training_trace import TrainingTrace


@dataclass(slots=True)
class Findings:
    """How the run compares with the stock job."""

    differences: list[Difference] = field(default_factory=list[Difference])
    advice: list[str] = field(default_factory=list[str])
    not_covered: list[str] = field(default_factory=list[str])
    equal: list[str] = field(default_factory=list[str])
    """The names of what was compared and is equal. Empty if some steps were left out."""
    weights_are_comparable: bool = False
    omission: str = ""
    """Unless they are, or something differs: which of the stock job's results were not compared, and why."""
    is_ported: bool = False
    """The stock job is another script, which may save under other names."""


def compare_with_stock(
    stock: TrainingTrace,
    ours: TrainingTrace,
    stock_files: Collection[str],
    our_files: Collection[str],
    tolerance: float = 0.0,
    is_ported: bool = False,
) -> Findings:
    """Compare everything but the weights. A difference in the steps explains all others, which are then left out."""
    steps = compare_steps(stock, ours, tolerance)
    found = Findings(
        differences=[Difference(text, "", "value", "") for text in steps.differences],
        advice=steps.advice,
        not_covered=[f"the stock job's {text}" for text in steps.not_compared],
        is_ported=is_ported,
    )
    if found.differences:
        return found
    if steps.is_complete:
        found.equal = ["settings" if name == PLANNED else name for name in steps.equal]
    else:
        found.omission = steps.omissions
    our_last = max(ours.steps, default=0)
    stock_last = max(stock.steps, default=0)
    if not (our_last and stock_last):
        why = "its steps were not compared"
    elif stock.is_stopped:
        why = f"it was ended after step {stock_last}. Shorten both scripts with their own arguments, and pass --steps 0"
    elif stock.settings and our_last == stock_last + 1:  # A trainer's early stop comes one step later here.
        why = f"it stops early, after step {stock_last}, and this job one step later. Verify without the early stop"
    elif our_last != stock_last:
        found.differences.append(
            Difference("the last step", "", "value", f"is {our_last} instead of {stock_last}")
        )
        return found
    else:
        _compare_names(stock_files, our_files, found)
        found.weights_are_comparable = steps.is_complete and not found.differences
        if not steps.is_complete:
            found.not_covered.append("the stock job's weights: not all of its steps were compared")
        return found
    found.not_covered.append(f"the stock job's files and weights: {why}")
    found.omission = found.omission or f"files and weights: {why}"
    return found


def _compare_names(stock_files: Collection[str], our_files: Collection[str], found: Findings) -> None:
    present = set(map(_without_numbers, our_files))
    missing = [name for name in stock_files if _without_numbers(name) not in present]
    if not missing:
        found.equal += ["file names"] if stock_files and found.equal else []
    elif found.is_ported:
        more = f" and {len(missing) - 1} more" if missing[1:] else ""
        found.not_covered.append(f"the stock job's {missing[0]}{more}: this job writes no such file")
    else:
        found.differences += [Difference(name, "", "missing", "is missing") for name in missing]


def differing_weights(differences: Sequence[Difference]) -> list[Difference]:
    """Return the differences in the values of weights. Files for each rank rightly have other shapes and names."""
    return [one for one in differences if one.kind == "tensor" and not one.family and one.size < math.inf]


def _without_numbers(name: str) -> str:
    """Files are numbered by rank, and folders by the order of starts. TorchTitan's logs have a folder for each group."""
    return re.sub(r"(?<![^/])replica_\d+/|_?\d+", "", name)
