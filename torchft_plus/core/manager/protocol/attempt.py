"""One attempt at a step: this group's progress, the messages from other groups, and which groups are late. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import Enum, auto

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.topology import Topology
from torchft_plus.pb import peer_pb2 as pb


def sample_interval_ms(timeouts: Timeouts) -> int:
    """Return how often ranks check whether their data is moving: four times within the shortest deadline (rule M18)."""
    return timeouts.vote_ms // 4


@dataclass(slots=True)
class RoundMessages:
    """The messages of one (step, round). They may arrive before this member has reached that round."""

    blocks: dict[int, pb.ControlBlock] = field(default_factory=dict[int, pb.ControlBlock])
    """By replica rank. In a tree it has only this member's own block, because the others arrive as a tally."""
    complete: list[pb.ControlBlock] | None = None
    """The blocks of all members, or in a tree of all cohorts. None until all have arrived."""
    posted: int = 0
    """Other members that are known to have sent their blocks.

    This field, ``working``, ``yes`` and ``arrived`` are bitmasks of replica ranks, in which no bit is ever cleared.
    """
    working: int = 0
    """Members whose blocks are known to have weight. That may include this one."""
    yes: int = 0
    """Members that are known to have voted yes, including this one. The step commits when it has all."""
    arrivals_ms: list[int] = field(default_factory=list[int])
    """When each other group was first known to wait: it has sent its block, or waits to send the state."""
    arrived: int = 0
    """The members that ``arrivals_ms`` counts."""
    ended: dict[tuple[int, int], int] = field(default_factory=dict[tuple[int, int], int])
    """By (replica rank, group rank): how many reductions had ended when that script began to wait for the next."""

    def add_block(self, rank: int, block: pb.ControlBlock, members: int) -> None:
        """Add this member's own block, or one received over a full mesh."""
        self.blocks[rank] = block
        if block.weight > 0:
            self.working |= 1 << rank
        if len(self.blocks) == members:
            self.complete = [self.blocks[member] for member in sorted(self.blocks)]

    def note_posted(self, ranks: int, now_ms: int) -> None:
        """Record that the other members in the bitmask ``ranks`` have sent their blocks."""
        self.note_arrived(ranks, now_ms)
        self.posted |= ranks

    def note_arrived(self, ranks: int, now_ms: int) -> None:
        """Record that the other members in the bitmask ``ranks`` have reached the end of their step."""
        newly_arrived = ranks & ~self.arrived
        self.arrivals_ms += [now_ms] * newly_arrived.bit_count()
        self.arrived |= ranks

    def peers_wait(self, least: int, since_ms: int) -> bool:
        """True if ``least`` other groups had arrived by ``since_ms``."""
        return len(self.arrivals_ms) >= least and self.arrivals_ms[least - 1] <= since_ms


class Phase(Enum):
    """This group's progress in an attempt.

    A member is either fenced or has a quorum in force, under which each attempt passes through these phases::

        (start)    -> COMPUTING    the member adopts a quorum (M5)
        COMPUTING  -> POSTED       all ranks have posted (M1)
        POSTED     -> COMPUTING    next attempt, if stale, rescaled, checked, inspected or topped up
        POSTED     -> VOTED        all data has arrived (M2)
        VOTED      -> COMPUTING    all have voted yes, and the step commits (M3)

    A fence stops the attempt, and a vote stays open until a no is known or the next quorum decides it.
    """

    COMPUTING = auto()
    """Not all of the group's ranks have posted."""
    POSTED = auto()
    """The group has sent its control block."""
    VOTED = auto()
    """The group has sent its yes vote."""


@dataclass(slots=True)
class Attempt:
    """One attempt to reduce the step after the head, under the adopted quorum."""

    step: int
    round: int
    """Counts the attempts at this step within the adopted quorum, from 0."""
    heard: RoundMessages
    phase: Phase = Phase.COMPUTING
    """Only ever advances. A return to COMPUTING is a new ``Attempt``."""
    since_ms: int | None = None
    """When this group began to wait for the others in this phase; None if it is not waiting."""
    moved_ms: int | None = None
    """When data that this attempt needs was last reported to be moving, at any member."""
    awaited_ms: int | None = None
    """When a group with a gradient began to wait for this group while it is busy."""
    excused_ms: float = -math.inf
    """When this group was last seen to be busy with work for which the others wait (rule M31)."""
    posted: dict[int, pb.RankPosted] = field(default_factory=dict[int, pb.RankPosted])
    """The report of each group rank that has posted. The block is sent once all are here."""
    done: set[int] = field(default_factory=set[int])
    """The group ranks whose reductions have all succeeded. The vote needs every rank."""
    inspects: bool = False
    """Replicas differ, and this round was repeated to find the parts that differ."""
    checks: bool = False
    """This round only adds digests of the whole state to the blocks of the round before (rule M15)."""
    audited: bool = False
    """An earlier round has logged the result of this step's audit."""
    watched: bool = False
    """This group has asked the tree for immediate news of which members have posted (rule M12)."""
    scripts: dict[int, int] = field(default_factory=dict[int, int])
    """For each rank whose script waits for a result before posting the rest, the number of results that it has."""

    def note_script(self, rank: int, ended: int | None, now_ms: int) -> None:
        """Record that the script of ``rank`` is waiting with ``ended`` results, or has stopped waiting (None)."""
        if ended is None:
            del self.scripts[rank]
        else:
            self.scripts[rank] = ended
        if self.phase is Phase.COMPUTING:
            self.since_ms = now_ms if self.scripts else None

    def postpone(self, by_ms: int) -> None:
        """Take this much time off the wait so far."""
        if self.since_ms is not None:
            self.since_ms += by_ms
        if self.moved_ms is not None:
            self.moved_ms += by_ms

    def deadline_ms(self, timeouts: Timeouts, longest_ms: int) -> int | None:
        """Return when the wait for the other groups times out, or None if this group is not waiting.

        Moving data restarts the deadline, but extends the wait to ``longest_ms`` at most (rule M18).
        """
        if self.since_ms is None:
            return None
        limit_ms = timeouts.vote_ms if self.phase is Phase.VOTED else timeouts.timeout_ms
        if self.moved_ms is None:
            return self.since_ms + limit_ms
        extended_ms = min(self.moved_ms + limit_ms, self.since_ms + longest_ms)
        return max(self.since_ms + limit_ms, extended_ms)

    def late(self, topology: Topology) -> int | None:
        """Return the replica rank of the nearest member that is blocking this group, or None."""
        answered = self.heard.yes if self.phase is Phase.VOTED else self.heard.posted
        late = topology.nearest_first(~answered)
        if self.phase is Phase.COMPUTING:
            # A script that waits for the same reduction as ours, on the same communicator, is not the cause.
            late = [rank for rank in late if self._holds_up(rank)]
        return late[0] if late else None

    def _holds_up(self, peer: int) -> bool:
        """Return True unless ``peer``'s scripts are known to have come as far as each of ours that waits."""
        theirs = self.heard.ended
        return any(
            (peer, rank) not in theirs or theirs[peer, rank] < ended for rank, ended in self.scripts.items()
        )
