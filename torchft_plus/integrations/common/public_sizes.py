"""Makes the frameworks' public sizes mean the whole job to a script that runs under ``--patch-trainers``.

The frameworks' own code pairs these sizes with collectives, so it still sees the group. So does an evaluation, which each
group runs whole. Ranks stay those within the group: code for rank 0 must run although any group may be down, and may
broadcast its result. A script that computes with such a rank and with the job's size gets a reservation.
"""

from __future__ import annotations

import dis
import functools
import itertools
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import CodeType, FrameType

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.config.stock_size import ONE_GROUP, stock_groups
from torchft_plus.process.code_origin import FRAMEWORKS

_SEE_THE_GROUP = FRAMEWORKS | {"trl"}
"""TRL is no library, since we know only some of its trainers. But they all pair these sizes with collectives."""
_PROPERTIES = ("world_size", "num_processes", "num_nodes", "num_devices", "global_rank", "process_index")
"""The frameworks' functions with these names pass the number on to their caller."""
_WRAPPERS = (__name__, "torchft_plus.data.copies.identity", "torchft_plus.integrations.hf.world_size_factor")
"""So do all functions of these modules."""
_TESTS = ("FORMAT_", "CONVERT_VALUE", "POP_JUMP", "TO_BOOL", "UNARY_NOT")
_OTHER_SIZE = Reservation(
    Code.OTHER_WORLD_SIZE, "the script may have used another number of ranks than the stock job"
)


class _Scope(threading.local):
    is_group = False


class PublicSizes:
    """Answers the reads of a size, and remembers what the script has computed with."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Set by ``--patch-trainers``, and cleared by a front end whose sizes have a documented meaning of their own."""
        self.reads = 0
        """How often the script has got the job's size."""
        self._groups = 0
        """The groups of the stock job, or 0 before the first use."""
        self._scope = _Scope()
        self._users: dict[str, list[CodeType]] = {
            "size": [],
            "rank": [],
            "devices": [],
            "collective": [],
            "unfollowed": [],
        }
        """The script's functions that have computed with each of these."""
        self._warn: Callable[[str, Reservation | None], None] | None = None
        """None until training begins."""

    @property
    def groups(self) -> int:
        """The number of groups of the stock job."""
        self._groups = self._groups or stock_groups() or 1
        return self._groups

    @property
    def may_have_split(self) -> bool:
        """Whether the script has computed with a rank within the group and with the size of the job."""
        return bool(self._users["rank"] and self._users["size"])

    @contextmanager
    def of_group(self) -> Generator[None]:
        """Let this thread see the group's sizes within the block."""
        before = self._scope.is_group
        self._scope.is_group = True
        try:
            yield
        finally:
            self._scope.is_group = before

    def size(self, of_group: int) -> int:
        """Return a number of ranks or nodes, as the reader of the calling property must see it."""
        if not self.is_enabled:
            return of_group
        if torch.compiler.is_compiling():
            return of_group if self._scope.is_group else of_group * self._groups
        if not self.note("size"):
            return of_group
        self.reads += 1
        return of_group * self.groups

    def note(self, kind: str) -> bool:
        """Record a read of the calling property. Return whether the script reads it, where sizes mean the job."""
        if not self.is_enabled or self._scope.is_group or torch.compiler.is_compiling():
            return False
        frame = reader()
        if _is_framework(frame) or self.groups == 1:
            return False
        if not _is_only_tested(frame.f_code, frame.f_lasti):
            self._add(kind, frame.f_code)
        return True

    def note_collective(self, frame: FrameType, is_followed: bool) -> None:
        """Record the script's collective in ``frame``. Unless its result is followed, it may change the model unnoticed."""
        self._add("collective" if is_followed else "unfollowed", frame.f_code)

    def training_begins(self, groups: int, warn: Callable[[str, Reservation | None], None]) -> None:
        """Adopt the run's number of groups, which a checkpoint may have changed, and report through ``warn`` from now on."""
        if not self.is_enabled:
            return
        sizes, devices = self._users["size"], self._users["devices"]
        if sizes and groups != self.groups:
            warn(
                f"{_name(sizes[0])} has used the world size of {self.groups} groups, but the checkpoint was saved with "
                f"{groups}: set fault_tolerance.virtual_groups to {groups}",
                _OTHER_SIZE,
            )
        if devices and not sizes:
            warn(
                f"{_name(devices[0])} computes with trainer.num_devices, which counts one node of one group. If it means "
                f"all ranks, use trainer.world_size, or {ONE_GROUP}",
                _OTHER_SIZE,
            )
        self._groups = groups
        self._warn = functools.cache(warn)
        self._report()

    def disable(self, front_end: str, warn: Callable[[str, Reservation | None], None]) -> None:
        """Return to the group's sizes for good, because ``front_end`` needs them."""
        if self.is_enabled and (sizes := self._users["size"]):
            warn(
                f"{_name(sizes[0])} has used the world size of the whole job, but the settings of {front_end} describe one "
                f"group: use torch.distributed.get_world_size() for those, or {ONE_GROUP}",
                _OTHER_SIZE,
            )
        self.is_enabled = False

    def _add(self, kind: str, code: CodeType) -> None:
        if code not in self._users[kind]:
            self._users[kind].append(code)
            self._report()

    def _report(self) -> None:
        if self._warn is None:
            return
        if self.may_have_split:
            self._warn(
                f"{_name(self._users['rank'][0])} uses the rank within its group, and {_name(self._users['size'][0])} the "
                "world size of the whole job. If they split data, the other groups' parts are left out. Split it in the "
                f"method that builds its loader, or {ONE_GROUP}",
                Reservation(Code.SPLIT_BY_GROUP_RANK, "data may have been split by the rank within a group"),
            )
        for code in self._users["collective"] + self._users["unfollowed"]:
            if code in self._users["size"]:
                self._warn(
                    f"{_name(code)} uses the world size of the whole job, and a collective that covers one group. To take "
                    "a mean of its result, divide by torch.distributed.get_world_size()",
                    _OTHER_SIZE if code in self._users["unfollowed"] else None,
                )


def reader() -> FrameType:
    """Return the frame that reads the calling property."""
    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
    while frame.f_back is not None and _is_framework(frame):
        if frame.f_code.co_name not in _PROPERTIES and frame.f_globals["__name__"] not in _WRAPPERS:
            break
        frame = frame.f_back
    return frame


def _is_framework(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _SEE_THE_GROUP


@functools.cache
def _is_only_tested(code: CodeType, offset: int) -> bool:
    """Return whether the value that is read at ``offset`` is just formatted, or compared with a constant.

    Every use that is not recognized counts as a computation, which at worst gives a needless reservation.
    """
    later = (one.opname for one in dis.get_instructions(code) if one.offset > offset)
    first, second, *_ = *itertools.islice(later, 2), "", ""
    if first in ("LOAD_CONST", "LOAD_SMALL_INT"):
        return second.startswith(("COMPARE_OP", "CONTAINS_OP", "FORMAT_"))
    return first.startswith(_TESTS)


def _name(code: CodeType) -> str:
    return f"{code.co_name}() in {code.co_filename.rpartition('/')[2]}"


SIZES = PublicSizes()
