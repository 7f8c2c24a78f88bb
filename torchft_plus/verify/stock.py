"""Compares the undisturbed run with the stock job: the same command under plain torchrun, on as many ranks. Pure."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from torchft_plus.process.verify_orders import TOTAL_STEPS
from torchft_plus.verify.compare import Difference

_NAMED = 3
_WORLD_SIZE = "WORLD_SIZE covers one group, so a value that the script derives from it differs."


@dataclass(frozen=True, slots=True)
class Testimony:
    """What a trainer was set to, and what it read."""

    settings: Mapping[str, object] = field(default_factory=dict[str, object])
    batches: Mapping[int, frozenset[str]] = field(default_factory=dict[int, frozenset[str]])
    """For each step, the digests of the batches of all ranks."""
    draws_numbers: bool = False
    """A forward or backward has used a global random generator, as dropout does."""


@dataclass(frozen=True, slots=True)
class Findings:
    """How the run compares with the stock job."""

    differences: Sequence[Difference] = ()
    advice: Sequence[str] = ()
    not_covered: Sequence[str] = ()
    weights_are_comparable: bool = False


def compare_with_stock(
    stock: Testimony, ours: Testimony, stock_files: Collection[str], our_files: Collection[str]
) -> Findings:
    """Compare everything but the weights. A difference in the settings explains all others, which are then left out."""
    if not (stock.settings and ours.settings):
        return Findings(not_covered=["the stock job: its trainer never calls the framework's training_step"])
    names = [name for name, value in stock.settings.items() if ours.settings.get(name, value) != value]
    if names:
        found = [_setting(name, ours.settings[name], stock.settings[name]) for name in names]
        options = [f"{name} to {stock.settings[name]!r}" for name in names if name != TOTAL_STEPS]
        fix = f"Set {', '.join(options[:_NAMED])}." if options else "Give all groups the whole dataset."
        return Findings(found, [f"{_WORLD_SIZE} {fix}"])
    steps = [max(one.batches, default=0) for one in (ours, stock)]
    if steps[0] > steps[1]:
        # An early stop comes one step later here, so everything after it differs.
        if steps[0] == steps[1] + 1:
            return Findings(
                not_covered=[f"the stock job's files and weights: it stops after step {steps[1]}"]
            )
        return Findings([_setting("the last step", *steps)])
    if steps[0] < steps[1]:
        return Findings([_setting("the last step", *steps)])
    present = set(map(_without_numbers, our_files))
    if missing := [name for name in stock_files if _without_numbers(name) not in present]:
        return Findings([Difference(name, "", "missing", "is missing") for name in missing])
    if other := [step for step, batches in stock.batches.items() if batches != ours.batches.get(step)]:
        note = (
            f"the stock job's samples and weights: the batches differ from step {min(other)} on. That is expected if the"
            " data draws random numbers, and wrong if the script splits it by RANK or WORLD_SIZE"
        )
        return Findings(not_covered=[note])
    if stock.draws_numbers:
        return Findings(
            not_covered=["the stock job's weights: the model draws random numbers, which differ here"]
        )
    return Findings(weights_are_comparable=True)


def differing_weights(differences: Sequence[Difference]) -> list[Difference]:
    """Return the differences in the values of weights. Files for each rank rightly have other shapes and names."""
    return [one for one in differences if one.kind == "tensor" and not one.family and one.size < math.inf]


def _setting(name: str, ours: object, stock: object) -> Difference:
    return Difference(name, "", "value", f"is {ours!r} instead of {stock!r}")


def _without_numbers(name: str) -> str:
    """Files are numbered by rank, and folders by the order of starts. TorchTitan's logs have a folder for each group."""
    return re.sub(r"(?<![^/])replica_\d+/|_?\d+", "", name)
