"""The error messages with which a run may acceptably end, each with its justification.

A message excuses only the loops that it applies to: for a loop that torch computes, it is a deviation.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from fuzz.features import Loop


@dataclass(frozen=True)
class Known:
    """One known error.

    Args:
        name: short, for counts.
        pattern: regular expression that is found in the end of the output.
        why: why an error is the best possible outcome.
        line: what it tells the user to change in the script.
        deserved: which loops may end with it.
        differs: groups may differ at the last steps: the message says so.
        alone: only the group that reports it differs. The others must continue correctly.
    """

    name: str
    pattern: str
    why: str
    line: str
    deserved: Callable[[Loop], bool]
    differs: bool = False
    alone: bool = False


def _several_backwards(loop: Loop) -> bool:
    return loop.style == "wrapper" and (
        (loop.loss.micro > 1 and loop.loss.sync == "every") or loop.loss.grad_call
    )


def _parts_ways(loop: Loop) -> bool:
    """The script itself makes groups differ: its schedule follows each group's own loss."""
    return loop.scheduler == "plateau" and not loop.loss.metric


TABLE: tuple[Known, ...] = (
    Known(
        "second backward",
        r"ManagerError: a second backward in one step would add local gradients to averaged ones: run all but the last",
        "a step reduces once; the average of one backward and the local gradients of the next cannot be told apart",
        "the backward that is not the last one of its step: into no_sync()",
        _several_backwards,
    ),
    Known(
        "module replaced after wrapping",
        r"ManagerError: parameter '.*' was put into the wrapped model after DistributedDataParallel\(manager, model\)",
        "the layout of what is averaged and registered was agreed on at the start",
        "the assignment of the new module: before the wrapper is made",
        lambda loop: bool(loop.replaced_at),
    ),
    Known(
        "not averaged",
        r"ManagerError: .* is stepped by an optimizer, and its gradient was not averaged: wrap its module",
        "gradients that autograd did not accumulate were seen by no hook",
        "the module that no wrapper has, or the gradient that was assigned by hand",
        lambda loop: bool(loop.replaced_at) or loop.loss.grad_call,
    ),
    Known(
        "assigned gradient changed",
        r"RuntimeError: the gradient of .* was assigned by hand and changed \(e\.g\. clipped or scaled\) before it was averaged",
        "autograd.grad ends no step, so what it gave is averaged in the optimizer's step, after the clipping",
        "the call of autograd.grad: loss.backward()",
        lambda loop: loop.loss.grad_call and (loop.clip != "" or loop.model.tied),
    ),
    Known(
        "replicas differ, option",
        r"torchft-plus: replicas .* differ at step \d+ in the option '.* lr': .*: use the same optimizer options",
        "learning rates follow each group's own loss; torch's wrapper does not notice",
        "the metric that the scheduler is given: average it first",
        _parts_ways,
        differs=True,
    ),
    Known(
        "replicas differ",
        r"torchft-plus: replicas .*differ at step \d+ in '.*(there is no majority|again after it was healed)",
        "the script keeps a state of its own that a group that comes back does not receive",
        "the state that is not registered",
        _parts_ways,
        differs=True,
    ),
    Known(
        "update depends on unregistered state",
        r"received the exact state of step \d+, and one step later it differs from the others in",
        "the global random generator is each group's own, so no fetch can make the next update equal",
        "the random numbers of the update: seed them from the step number",
        lambda loop: loop.optimizer == "GlobalNoise",
        alone=True,
    ),
)


def explanation(log: str, loop: Loop) -> Known | None:
    """The known error that ends this output, if it applies to the loop."""
    end = log[-6000:]
    return next((known for known in TABLE if re.search(known.pattern, end) and known.deserved(loop)), None)
