"""Simulated divergence detection: digests of state slices, which depend on the flipped bits."""

from __future__ import annotations

import hashlib
from collections import deque

from lighthouse.common.messages import Head
from simulator.content import State
from simulator.doubles.replica import Replica
from simulator.network import Life
from torchft_plus.core.sentinel.decision import LAYOUT
from torchft_plus.core.sentinel.slices import slice_of
from torchft_plus.pb import peer_pb2 as pb

KEPT_DIGESTS = 4
LATE_CHANCE = 0.1


class Sentinel:
    """Test double for ``Sentinel``. A bit flip is an integer, which also determines its slice."""

    def __init__(self, life: Life, replica: Replica) -> None:
        self._world = life.world
        self._replica = replica
        self._digests: deque[pb.SliceDigest] = deque(maxlen=KEPT_DIGESTS)
        self._late: list[pb.SliceDigest] = []
        self._inspect: pb.SliceDigest | None = None

    def step_begins(self, head: Head, slices: int) -> None:
        """Digest one slice of the state at ``head``. The digest sometimes arrives too late for the next block."""
        self._take_late()
        if not slices or not head.step or (self._digests and self._digests[-1].step == head.step):
            return
        slice_ = slice_of(head.step, slices)
        digest = pb.SliceDigest(
            step=head.step,
            quorum_id=head.quorum_id,
            slice=slice_,
            slices=slices,
            layout=1,
            digest=_digest(self._replica.content, self._flips_in(slice_, slices)),
            filled=slices,
        )
        (self._late if self._world.chance(LATE_CHANCE) else self._digests).append(digest)

    def fill(self, report: pb.RankPosted) -> None:
        """Add this rank's digests to its report. The leader omits them while the group is catching up."""
        report.digest_slices = self._world.settings.slices
        inspect = self._inspect
        if inspect is None:
            report.evidence.digests.extend(self._digests)
            return
        report.evidence.options = 1
        if inspect.slices:
            flips = self._flips_in(inspect.slice, inspect.slices)
            report.evidence.names.extend([LAYOUT, "content"])
            report.evidence.parts.extend([1, _digest(self._replica.content, flips)])

    def retry(self, command: pb.RetryCommand) -> None:
        """Prepare for a retry of the round, which may inspect a slice."""
        self._inspect = None
        if command.HasField("inspect"):
            self._inspect = command.inspect
            self._digests.clear()
            self._late.clear()

    def before_update(self) -> None:
        """End the inspection after a committed step."""
        self._inspect = None

    def reset(self) -> None:
        """Drop all digests, because the group is no longer in sync."""
        self._digests.clear()
        self._late.clear()
        self._inspect = None

    def close(self) -> None: ...

    def _take_late(self) -> None:
        self._digests.extend(self._late)
        self._late.clear()

    def _flips_in(self, slice_: int, slices: int) -> set[int]:
        return {number for number in self._replica.flips if number % slices == slice_}


class WholeDigest:
    """Test double for ``WholeDigest``."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._head: Head | None = None

    def step_begins(self, head: Head, at_once: bool) -> None:
        self._head = head

    def digests(self, head: Head, limit: int) -> dict[str, int]:
        replica = self._replica
        return {"content": _digest(replica.content, set(replica.flips))} if head == self._head else {}

    def reset(self) -> None:
        self._head = None


def _digest(content: str, flips: set[int]) -> int:
    text = f"{content} {sorted(flips)}"
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())


def state_digest(state: State) -> str:
    """Return the digest that a donor puts in its manifest."""
    return f"{_digest(state.content, set(state.flips)):x}"
