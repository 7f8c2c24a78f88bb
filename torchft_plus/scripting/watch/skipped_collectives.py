"""Reads a script's code for collectives that it skips in a group of one rank, where no call can show them.

A finding is a guess, so it gives a reservation and never changes what runs.
"""

from __future__ import annotations

import dis
import itertools
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any

from torchft_plus.core.process.code_origin import script_functions
from torchft_plus.core.process.object_graph import walk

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

    def named(names: Iterable[str], *variables: dict[str, Any]) -> Iterator[FunctionType]:
        for name, scope in itertools.product(names, (*map(vars, kind.__mro__), *variables)):
            yield from script_functions(scope.get(name))

    functions = walk(named(_COMPUTE_LOSS), lambda caller: named(caller.__code__.co_names, caller.__globals__))
    return [function.__code__ for function in functions]
