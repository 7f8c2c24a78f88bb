"""Makes the frameworks' public sizes mean the whole job to a script that runs under ``--patch-trainers``.

The frameworks' own code pairs these sizes with collectives, so it still sees the group. So does an evaluation, which each
group runs whole.

Within a micro-batch, a rank is that micro-batch's virtual rank. Elsewhere it is the rank within the group, and a script that
computes with it and with the job's size gets a reservation. A comparison with 0 always gets the rank within the group: code for
rank 0 may write to a logger, which only the writer's group has, or broadcast its result, which reaches only its own group.
"""

from __future__ import annotations

import dis
import functools
import sys
import threading
import traceback
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from types import CodeType, FrameType

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.process.code_origin import FRAMEWORKS
from torchft_plus.scripting.watch.stock_size import ONE_GROUP, stock_groups

_SEE_THE_GROUP = FRAMEWORKS | {"trl"}
"""TRL is no library, since we know only some of its trainers. But they all pair these sizes with collectives."""
_PROPERTIES = ("world_size", "num_processes", "num_nodes", "num_devices", "global_rank", "process_index")
"""The frameworks' functions with these names pass the number on to their caller."""
_WRAPPERS = (
    __name__,
    "torchft_plus.core.data.copies.identity",
    "torchft_plus.integrations.hf.world_size_factor",
)
"""So do all functions of these modules."""
_TRUTH_TESTS = ("POP_JUMP", "TO_BOOL", "UNARY_NOT")
_CONSTANTS = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT")
_COMPARISONS = ("COMPARE_OP", "CONTAINS_OP")
OWN_COLLECTIVES = (
    "Under --patch-trainers, a framework's world size counts the whole job, but a collective covers one group. Size, "
    "average and index its result with torch.distributed.get_world_size() and get_rank()"
)
_OTHER_MEAN = Reservation(
    Code.OTHER_WORLD_SIZE,
    "a collective of one group may have been averaged by the world size of the whole job",
)
_OTHER_RANK = Reservation(
    Code.SPLIT_BY_GROUP_RANK,
    "a training step may have mixed up the rank within a group and that of the stock job",
)
_OTHER_SIZE = Reservation(
    Code.OTHER_WORLD_SIZE, "the script may have used another number of ranks than the stock job"
)


class _Scope(threading.local):
    is_group = False


@dataclass
class _MicroBatch:
    virtual_rank: int
    has_gathered: bool = False
    reader: CodeType | None = None
    """The last function that has got ``virtual_rank``, if that is not the rank within the group."""


class PublicSizes:
    """Answers the reads of a size or a rank, and remembers what the script has computed with."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Set by ``--patch-trainers``, and cleared by a front end whose sizes have a documented meaning of their own."""
        self.reads = 0
        """How often the script has got the job's size."""
        self._groups = 0
        """The groups of the stock job, or 0 before the first use."""
        self._scope = _Scope()
        self._batch: _MicroBatch | None = None
        """All threads share it, because a backward may repeat a forward on one of autograd's."""
        self._reads_after_gather: set[tuple[CodeType, int]] = set()
        """The places that may index a gather. Collectives are seen only in the first steps, so these are remembered."""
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

    @contextmanager
    def of_micro_batch(self, virtual_rank: int) -> Generator[None]:
        """Let the script see ``virtual_rank`` within the block."""
        if not self.is_enabled:
            yield
            return
        before = self._batch
        batch = self._batch = _MicroBatch(virtual_rank)
        try:
            yield
        except IndexError as error:
            if batch.reader is not None:
                error.add_note(f"{_name(batch.reader)} has read the rank {virtual_rank}. {OWN_COLLECTIVES}")
            raise
        finally:
            self._batch = before

    def rank(self, of_group: int) -> int:
        """Return a rank, as the reader of the calling property must see it."""
        batch = self._batch
        if batch is None or self._scope.is_group:
            self.note("rank")
            return of_group
        if torch.compiler.is_compiling():
            return batch.virtual_rank
        frame = reader()
        if not _wants_virtual_rank(frame):
            return of_group
        place = frame.f_code, frame.f_lasti
        if batch.has_gathered and not _is_only_tested(*place):
            self._reads_after_gather.add(place)
        if batch.virtual_rank == of_group:
            return of_group
        if place not in self._reads_after_gather:
            batch.reader = frame.f_code
            return batch.virtual_rank
        self._warn_of_rank(
            f"{_name(frame.f_code)} reads its rank after a gather, so it gets the rank within its group, which fits the "
            "gathered tensors. To index those, use torch.distributed.get_rank(). For anything else, such as a seed, read "
            "the rank before the gather"
        )
        return of_group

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

    def note_collective(self, frame: FrameType, operator: str, is_followed: bool) -> None:
        """Record the script's collective in ``frame``. Unless its result is followed, it may change the model unnoticed."""
        batch = self._batch
        if "broadcast" not in operator:
            self._add("collective" if is_followed else "unfollowed", frame.f_code)
        elif batch is not None and batch.reader is not None:
            self._warn_of_rank(
                f"{_name(batch.reader)} reads the rank of the stock job, and {_name(frame.f_code)} then broadcasts within "
                "one group. If that rank chooses the sender, use torch.distributed.get_rank() instead"
            )
        if batch is not None and "gather" in operator:
            batch.has_gathered = True

    def explain(self, error: BaseException) -> None:
        """Add the likely cause to the error of a gather, if the script has got the job's size."""
        for frame, _ in traceback.walk_tb(error.__traceback__):
            is_torchs = frame.f_globals.get("__name__") == "torch.distributed.distributed_c10d"
            if (
                self.reads
                and is_torchs
                and "gather" in frame.f_code.co_name
                and OWN_COLLECTIVES not in str(error)
            ):
                error.add_note(OWN_COLLECTIVES)
                return

    def training_begins(self, groups: int, warn: Callable[[str, Reservation | None], None]) -> None:
        """Adopt the run's number of groups, which a checkpoint may have changed, and report through ``warn`` from now on."""
        if not self.is_enabled:
            return
        sizes = self._users["size"]
        devices = self._users["devices"]
        if sizes and groups != self.groups:
            warn(
                f"{_name(sizes[0])} has used the world size of {self.groups} groups, but the checkpoint was saved with "
                f"{groups}: set fault_tolerance.virtual_groups to {groups}",
                Reservation(
                    Code.OTHER_WORLD_SIZE,
                    f"the script has computed with the world size of {self.groups} groups instead of {groups}",
                    is_known=True,
                ),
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

    def _warn_of_rank(self, text: str) -> None:
        if self._warn is not None:
            self._warn(text, _OTHER_RANK)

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
                    f"{_name(code)} uses a world size and a collective, so a mean may be too small. {OWN_COLLECTIVES}",
                    _OTHER_MEAN if code in self._users["unfollowed"] else None,
                )


def reader() -> FrameType:
    """Return the frame that reads the calling property."""
    frame = sys._getframe(1)  # pyright: ignore[reportPrivateUsage]
    while frame.f_back is not None and _is_framework(frame):
        if frame.f_code.co_name not in _PROPERTIES and frame.f_globals["__name__"] not in _WRAPPERS:
            break
        frame = frame.f_back
    return frame


def rank_in_loop(own: int, virtual_rank: int | None) -> int:
    """Return the rank for the reader of the calling property, in a ported loop. ``own`` counts among all groups."""
    if virtual_rank is None:
        return own
    return virtual_rank if torch.compiler.is_compiling() or _wants_virtual_rank(reader()) else own


def _wants_virtual_rank(frame: FrameType) -> bool:
    """Return whether ``frame``, which reads a rank within a micro-batch, must get that micro-batch's."""
    return not (_is_framework(frame) or _is_compared_with_zero(frame.f_code, frame.f_lasti))


def _is_framework(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in _SEE_THE_GROUP


@functools.cache
def _is_only_tested(code: CodeType, offset: int) -> bool:
    """Return whether the value that is read at ``offset`` is just formatted, or compared with a constant.

    Every use that is not recognized counts as a computation, which at worst gives a needless reservation.
    """
    first, *rest = _instructions_after(code, offset)
    if first.opname in _CONSTANTS:
        return rest[0].opname.startswith((*_COMPARISONS, "FORMAT_"))
    return first.opname.startswith((*_TRUTH_TESTS, "FORMAT_", "CONVERT_VALUE"))


@functools.cache
def _is_compared_with_zero(code: CodeType, offset: int) -> bool:
    """Return whether the rank that is read at ``offset`` only tells rank 0 from the others, also through a local variable."""

    def is_test(first: dis.Instruction, *rest: dis.Instruction) -> bool:
        if first.opname in _CONSTANTS:
            return rest[0].opname in _COMPARISONS and first.argval in (0, (0, -1), (-1, 0), {0, -1})
        return first.opname.startswith(_TRUTH_TESTS)

    later = _instructions_after(code, offset)
    if not later[0].opname.startswith("STORE_FAST"):
        return is_test(*later)
    loads = [(index, _loaded(one)) for index, one in enumerate(later) if "LOAD_FAST" in one.opname]
    variable = _variables(later[0])[0]
    uses = [
        names[-1] == variable and is_test(*later[index + 1 :]) for index, names in loads if variable in names
    ]
    return bool(uses) and all(uses)


def _variables(instruction: dis.Instruction) -> tuple[str, ...]:
    """Return the local variables that ``instruction`` stores or loads, in that order. There may be two."""
    return instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)


def _loaded(instruction: dis.Instruction) -> tuple[str, ...]:
    names = _variables(instruction)
    return names[1:] if instruction.opname == "STORE_FAST_LOAD_FAST" else names


def _instructions_after(code: CodeType, offset: int) -> list[dis.Instruction]:
    return [one for one in dis.get_instructions(code) if one.offset > offset and one.opname != "EXTENDED_ARG"]


def _name(code: CodeType) -> str:
    return f"{code.co_name}() in {code.co_filename.rpartition('/')[2]}"


SIZES = PublicSizes()
