"""The leader's record of the state snapshots that its ranks keep for joiners. Pure.

``control_blocks.plan_fetches`` decides at each commit which snapshots stay.
"""

from __future__ import annotations

from collections.abc import Collection

from lighthouse.common.messages import Head
from torchft_plus.core.manager.protocol.control_blocks import from_head
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.pb import peer_pb2 as pb


class PinnedSnapshots:
    """The pinned heads, oldest first, and the head at which joiners are expected."""

    def __init__(self, out: Outbox) -> None:
        self._out = out
        self._kept: list[Head] = []
        """The heads that joiners may be fetching. A head stays until a commit shows that none is."""
        self._expected: Head | None = None
        """A head that is pinned before its joiners' quorum has formed."""

    def keep(self, head: Head, readers: int) -> None:
        """Pin ``head`` while joiners fetch it. Older pins stay, because a joiner finishes the fetch it began (F31)."""
        if head not in self._kept:
            self._kept.append(head)
            self._tell(head, on=True, readers=readers)

    def add_readers(self, head: Head, readers: int) -> None:
        """Announce the joiners that download ``head``, which was pinned without any."""
        if head in self._kept and readers:
            self._tell(head, on=True, readers=readers)

    def expect(self, head: Head | None) -> None:
        """Serve ``head`` from its step boundary on, because joiners may arrive there. None cancels this.

        By the time the joiners' quorum forms, a training thread may already be in the next step, blocked at a point
        where it cannot serve the state.
        """
        before = self._expected
        self._expected = head
        if head == before:
            return
        if before is not None and before not in self._kept:
            self._tell(before, on=False)
        if head is not None:
            self._tell(head, on=True)

    def __bool__(self) -> bool:
        """True if a joiner may be fetching from this group."""
        return bool(self._kept)

    def keep_only(self, bases: Collection[Head]) -> None:
        """Unpin every head that is not in ``bases``."""
        for head in [head for head in self._kept if head not in bases]:
            self._kept.remove(head)
            self._tell(head, on=False)

    def _tell(self, head: Head, *, on: bool, readers: int = 0) -> None:
        self._out.tell(pb.Command(pin=pb.PinCommand(head=from_head(head), on=on, readers=readers)))
