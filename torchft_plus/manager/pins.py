"""Which versions the ranks of a group keep for joiners, as the leader says. Pure: gives the words to tell."""

from __future__ import annotations

from collections.abc import Collection

from lighthouse.messages import Head
from torchft_plus.manager.control_words import from_head
from torchft_plus.pb import peer_pb2 as pb


class Pins:
    """Heads that are kept readable, the oldest first, and the one at which joiners may come."""

    def __init__(self) -> None:
        self._kept: list[Head] = []
        self._expected: Head | None = None

    def keep(self, head: Head, readers: int) -> list[pb.Word]:
        """Keep ``head`` while a joiner fetches it. Older ones stay: a joiner goes on with what it began (F31)."""
        if head in self._kept:
            return []
        self._kept.append(head)
        return [_word(head, on=True, readers=readers)]

    def expect(self, head: Head | None) -> list[pb.Word]:
        """Joiners may come at ``head``: it is served from its boundary on. None: no more.

        The quorum that has them is formed when a training thread may be within the next step already, and held up where it
        can serve nothing.
        """
        before, self._expected = self._expected, head
        if head == before:
            return []
        words = [] if before is None or before in self._kept else [_word(before, on=False)]
        return words if head is None else [*words, _word(head, on=True)]

    def __bool__(self) -> bool:
        """True if a joiner may be fetching from this group."""
        return bool(self._kept)

    def keep_only(self, bases: Collection[Head]) -> list[pb.Word]:
        """Let go of what no joiner fetches any more."""
        gone = [head for head in self._kept if head not in bases]
        self._kept = [head for head in self._kept if head in bases]
        return [_word(head, on=False) for head in gone]


def _word(head: Head, *, on: bool, readers: int = 0) -> pb.Word:
    return pb.Word(pin=pb.WordPin(head=from_head(head), on=on, readers=readers))
