"""One attempt at a step: what this group has done in it, what has come of the others, and who is late. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum, auto

from lighthouse.common.timeouts import Timeouts
from torchft_plus.manager.core.topology import Topology
from torchft_plus.pb import peer_pb2 as pb


@dataclass(slots=True)
class Round:
    """Messages of one (step, round), which may arrive before this member is there."""

    blocks: dict[int, pb.ControlBlock] = field(default_factory=dict[int, pb.ControlBlock])
    complete: list[pb.ControlBlock] | None = None
    """The blocks of all members, or in a tree of all cohorts."""
    posted: int = 0
    """Other members whose blocks are known to have left them. This and the next two have a bit for each rank."""
    working: int = 0
    yes: int = 0
    arrivals_ms: list[int] = field(default_factory=list[int])
    """When the block of each other group came."""
    ended: dict[tuple[int, int], int] = field(default_factory=dict[tuple[int, int], int])
    """By replica and group rank: so many reductions had ended when its script said that it waits for the next."""

    def add_block(self, rank: int, block: pb.ControlBlock, members: int) -> None:
        """The own block, or one that has come over a full mesh."""
        self.blocks[rank] = block
        self.working |= (block.weight > 0) << rank
        if len(self.blocks) == members:
            self.complete = [self.blocks[member] for member in sorted(self.blocks)]

    def note_posted(self, ranks: int, now_ms: int) -> None:
        """These other members have sent their blocks."""
        self.arrivals_ms += [now_ms] * (ranks & ~self.posted).bit_count()
        self.posted |= ranks

    def peers_wait(self, least: int, since_ms: int) -> bool:
        """True if ``least`` other groups had posted by ``since_ms``."""
        return len(self.arrivals_ms) >= least and self.arrivals_ms[least - 1] <= since_ms


class Phase(Enum):
    """How far this group is in an attempt. docs/protocol.md has the diagram."""

    COMPUTING = auto()
    """Not all of its ranks have posted."""
    POSTED = auto()
    """Its control block is sent."""
    VOTED = auto()
    """Its yes is sent."""


@dataclass(slots=True)
class Attempt:
    """One attempt to reduce the step after the head, under the adopted quorum."""

    step: int
    round: int
    heard: Round
    phase: Phase = Phase.COMPUTING
    since_ms: int | None = None
    """Since when this group waits for the others in this phase."""
    awaited_ms: int | None = None
    """Since when a group with a gradient waits for this one, which is busy."""
    posted: dict[int, pb.RankPosted] = field(default_factory=dict[int, pb.RankPosted])
    done: set[int] = field(default_factory=set[int])
    inspects: bool = False
    """Replicas differ, and this round was repeated to learn in what."""
    checks: bool = False
    """This round only adds digests of the whole state to the blocks of the round before (rule M15)."""
    audited: bool = False
    """An earlier round has logged the result of this step's audit."""
    watched: bool = False
    scripts: dict[int, int] = field(default_factory=dict[int, int])
    """Ranks whose scripts wait for a result before they post the rest, and how many results they have."""

    def note_script(self, rank: int, ended: int | None, now_ms: int) -> None:
        """The script of ``rank`` begins to wait with ``ended`` results, or (None) waits no more."""
        if ended is None:
            del self.scripts[rank]
        else:
            self.scripts[rank] = ended
        if self.phase is Phase.COMPUTING:
            self.since_ms = now_ms if self.scripts else None

    def deadline_ms(self, timeouts: Timeouts) -> int | None:
        """When the others are late, if anything is awaited of them."""
        if self.since_ms is None:
            return None
        return self.since_ms + (timeouts.vote_ms if self.phase is Phase.VOTED else timeouts.timeout_ms)

    def late(self, topology: Topology) -> int | None:
        """The replica rank of the nearest member that holds this group up."""
        late = topology.nearest_first(~(self.heard.yes if self.phase is Phase.VOTED else self.heard.posted))
        if self.phase is Phase.COMPUTING:
            # A script that waits for the same reduction as ours, on the same communicator, holds nobody up.
            late = [rank for rank in late if self._holds_up(rank)]
        return late[0] if late else None

    def _holds_up(self, peer: int) -> bool:
        theirs = self.heard.ended
        return any(
            (peer, rank) not in theirs or theirs[peer, rank] < ended for rank, ended in self.scripts.items()
        )
