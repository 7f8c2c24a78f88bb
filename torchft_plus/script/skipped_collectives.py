"""Reads a script's code for collectives that it skips in a group of one rank, where no call can show them.

A finding is a guess, so it gives a reservation and never changes what runs.
"""

from __future__ import annotations

import dis
import inspect
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any

from torchft_plus.process.code_origin import is_library_code

_COMPUTE_LOSS = ("forward", "training_step", "compute_loss")
_SIZES = ("world_size", "num_processes")
_FRAMEWORK_OBJECTS = ("trainer", "strategy", "args", "accelerator")
_ONLY_FOR_LOGS = ("metric", "object")


def collectives_after(code: CodeType, offset: int) -> set[str]:
    """Return which of "gather" and "reduction" ``code`` names between ``offset`` and its next backward."""
    later = (one for one in dis.get_instructions(code) if one.offset > offset)
    names = [one.argval.lower().replace("_", "") for one in later if one.opcode in dis.hasname]
    kinds: set[str] = set()
    for owner, name in itertools.pairwise(["", *names]):
        if name == "backward":
            break
        if any(word in name for word in _ONLY_FOR_LOGS):
            continue
        if "allreduce" in name:
            kinds.add("reduction")
        elif "gather" in name and (name != "gather" or owner == "accelerator"):  # torch.gather() indexes.
            kinds.add("gather")
    return kinds


def guarded_gather(owners: Iterable[object], frameworks_show_job: bool) -> CodeType | None:
    """Return a function that compares a stored world size with a constant, and then names a gather.

    Args:
        owners: the modules and the trainer that compute the loss.
        frameworks_show_job: whether sizes such as ``trainer.world_size`` mean the job, so that they skip nothing.
    """
    for kind in dict.fromkeys(map(type, owners)):
        for code in _loss_code(kind):
            offsets = _size_tests(code, _FRAMEWORK_OBJECTS if frameworks_show_job else ())
            if any("gather" in collectives_after(code, offset) for offset in offsets):
                return code
    return None


def _size_tests(code: CodeType, ignored_owners: tuple[str, ...]) -> Iterator[int]:
    steps = [one for one in dis.get_instructions(code) if one.opname != "EXTENDED_ARG"]
    for owner, size, constant, test in zip(steps, steps[1:], steps[2:], steps[3:], strict=False):
        is_size = str(size.argval).lower().strip("_") in _SIZES and owner.argval not in ignored_owners
        if is_size and constant.argval in (1, 2) and test.opname == "COMPARE_OP":
            yield size.offset


def _loss_code(kind: type) -> list[CodeType]:
    """Return the script's methods of ``kind`` that compute a loss, and the methods and functions that they name."""

    def methods(names: Iterable[str]) -> list[object]:
        return [vars(base).get(name) for name in names for base in kind.__mro__]

    found: list[CodeType] = []
    waiting = methods(_COMPUTE_LOSS)
    while waiting:
        function = _own_function(waiting.pop())
        if function is not None and (code := function.__code__) not in found:
            found.append(code)
            waiting += [*methods(code.co_names), *map(function.__globals__.get, code.co_names)]
    return found


def _own_function(value: Any) -> FunctionType | None:
    if type(value) not in (FunctionType, staticmethod, classmethod):
        return None
    function = inspect.unwrap(value)
    return function if type(function) is FunctionType and not is_library_code(function) else None
