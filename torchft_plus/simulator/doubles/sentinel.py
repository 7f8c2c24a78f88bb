"""What a simulated rank knows of its own state, as the sentinel would: digests of slices, and bits that have flipped."""

from __future__ import annotations

import hashlib
from collections import deque

from lighthouse.common.messages import Head
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.sentinel.slices import slice_of
from torchft_plus.sentinel.verdict import LAYOUT
from torchft_plus.simulator.content import State
from torchft_plus.simulator.doubles.replica import Replica
from torchft_plus.simulator.network import Life

KEPT_DIGESTS = 4
LATE_CHANCE = 0.1


class Sentinel:
    """Stands in for the class of that name. A flip is a number; the slice that it lies in follows from it."""

    def __init__(self, life: Life, replica: Replica) -> None:
        self._world, self._replica = life.world, replica
        self._said: deque[pb.SliceDigest] = deque(maxlen=KEPT_DIGESTS)
        self._late: list[pb.SliceDigest] = []
        self._inspect: pb.SliceDigest | None = None

    def step_begins(self, head: Head, slices: int) -> None:
        """The state is that of the rank's head; a digest may come too late for the next block."""
        self._take_late()
        if not slices or not head.step or (self._said and self._said[-1].step == head.step):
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
        (self._late if self._world.chance(LATE_CHANCE) else self._said).append(digest)

    def fill(self, report: pb.RankPosted) -> None:
        """Put this rank's evidence into what it posts; the leader leaves them out while the group is catching up."""
        report.digest_slices = self._world.settings.slices
        inspect = self._inspect
        if inspect is None:
            report.evidence.digests.extend(self._said)
            return
        report.evidence.options = 1
        if inspect.slices:
            flips = self._flips_in(inspect.slice, inspect.slices)
            report.evidence.names.extend([LAYOUT, "content"])
            report.evidence.parts.extend([1, _digest(self._replica.content, flips)])

    def retry(self, command: pb.RetryCommand) -> None:
        """The round is repeated."""
        self._inspect = None
        if command.HasField("inspect"):
            self._inspect = command.inspect
            self._said.clear()
            self._late.clear()

    def before_update(self) -> None:
        """A step was committed."""
        self._inspect = None

    def reset(self) -> None:
        """The group lacks the state from now on."""
        self._said.clear()
        self._late.clear()
        self._inspect = None

    def close(self) -> None: ...

    def _take_late(self) -> None:
        self._said.extend(self._late)
        self._late.clear()

    def _flips_in(self, slice_: int, slices: int) -> set[int]:
        return {number for number in self._replica.flips if number % slices == slice_}


class WholeDigest:
    """Stands in for the class of that name."""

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
    """What a donor's manifest says."""
    return f"{_digest(state.content, set(state.flips)):x}"
