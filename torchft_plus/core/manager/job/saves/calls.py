"""What a front end asks of ``Checkpoints``, what its code gets, and what is remembered of each call."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.saves.comparison import Comparison
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.saves.storage import Storage


class Save:
    """What ``Manager.saving`` yields.

    Attributes:
        is_writer_group: this group writes. The same on all its ranks, as a sharded save needs.
        is_writer: this process is rank 0 of that group.
        written: after the block, whether this group has written without an error.
    """

    def __init__(self, is_writer_group: bool, rank: int, progress: Callable[[], dict[str, Any]]) -> None:
        self.is_writer_group = is_writer_group
        self.is_writer = is_writer_group and rank == 0
        self.written = False
        self._progress = progress

    @property
    def progress(self) -> dict[str, Any]:
        """The result of ``Manager.progress``, to be stored with the state."""
        return self._progress()


class RunningSave(Save):
    """A ``Save`` with the members that only our own front ends use."""

    resumable = True
    """Whether training can resume from what is written. Such checkpoints are reported to the Lighthouse."""
    skipped = False
    """This group is the writer, but the storage is behind. ``is_writer_group`` is then False."""
    background: Future[Any] | None = None
    """Set this if the write continues after the block. On rank 0 its result must cover all ranks."""
    committed: Callable[[], object] = staticmethod(lambda: None)
    """Call once all ranks have written, if older checkpoints are removed next. A death meanwhile then loses no save."""
    paths: Sequence[str] = ()
    """The absolute paths of the local files or folders that it writes, the checkpoint last. See ``SavedFiles``."""
    url = ""
    """The checkpoint's URL, if it has no ``paths``."""
    restore_point: RestorePoint | None = None
    """Set if the save is taken over within the next step. The registered tensors and ``progress`` are those of the request."""


@dataclass(frozen=True, slots=True)
class Request:
    """A save that a script or framework asks for. Every group that holds the state makes the same requests."""

    name: str = ""
    """Tells the saves of one step apart, for example by their folder. It must not differ between the groups."""
    last: bool = False
    """No step follows. The other groups wait for the writer, and one takes over if it dies or fails."""
    step: int | None = None
    """The step for logs, if the front end counts other steps than commits."""
    discard: Callable[[], object] | None = None
    """Removes what a failed write has left. Called on rank 0."""
    local: bool = False
    """The other ranks of the group take no part, and may not make the call."""
    every_group: bool = False
    """Every group that holds the state writes."""
    strict: bool = False
    """A failed write raises ``OSError`` at once."""
    automatic: bool = False
    """A trainer's loop or the Manager asks for it, so no script expects an exception. An error of any type is then
    treated like a failure of the storage."""
    has_strict_option: bool = False
    """The script could have asked for ``strict``, which the report of a failure then says."""
    periodic: bool = False
    """A write in the background that a later one replaces. It is skipped if the storage is behind. Equal on all ranks."""
    probe: Callable[[], object] | None = None
    """Reads the storage, on a thread of rank 0. A periodic save needs it if its block would wait for silent storage."""
    folder: tuple[Storage, str] | None = None
    """Where it goes, on every rank. Without it, a final save does not move on from a writer whose storage hangs."""
    misuse: str = ""
    """Advice for a script that makes the call only on rank 0. If given, that is detected once rank 1 has continued."""
    omits: tuple[str, ...] = ()
    """Registered sources that it does not read. A group that may take it over need not keep their state."""
    decides_output: bool = False
    """No later save replaces it, as with the best checkpoint. If the next step commits without a writer that is still
    writing it, the update waits for that group, so that the save can be taken over until it exists."""


@dataclass(slots=True)
class Call:
    """One request, and what has become of it on this rank."""

    request: Request
    """Replaced if the save turns out to be the last, or is taken over."""
    head: Head
    """The last commit at the time of the request, or step 0 if no step had begun."""
    key: str
    """Identifies the save at the barrier service."""
    is_among_leavers: bool
    """The group had left when it made the call. The keys start over there."""
    is_own: bool = False
    """It has been this group's turn to write."""
    failure: str = ""
    """Why this group's last attempt has failed on any rank, or empty. Each attempt resets it and the next two fields."""
    error: BaseException | None = None
    """This rank's own exception. None if only other ranks have failed."""
    logged_as_saved: bool = False
    """The event "saved" is logged once for an attempt: by ``RunningSave.committed``, or else when the write ends."""
    is_taken_over: bool = False
    """It is written within the next step, where it can fail although this group's storage works."""
    is_offered: bool = False
    """This group's digests for it have been taken, if there is anybody to compare with."""
    comparison: Comparison | None = None
    reported: threading.Event = field(default_factory=threading.Event)
    """Set when the first result has been reported, possibly by the thread of a background write. Never cleared."""

    def make_last(self) -> None:
        """Treat it as a last save, because the script has ended without a further step."""
        self.request = replace(self.request, last=True, strict=False, periodic=False, misuse="")


@dataclass(slots=True)
class Repeatable:
    """A save with its function, so that this group can still write it after the call has returned."""

    call: Call
    write: Callable[[RunningSave], object]
    weights_changed: Callable[[], bool]
    """Compares the weights with those at the time of the request."""


@dataclass(slots=True)
class Pending(Repeatable):
    """A save that this group has left to the writer."""

    restore_point: RestorePoint | None
    """None if the state could not be read."""
