"""Decides what a leader forwards in a tree of leaders, and when (rule M12). Pure.

A step costs four frames per edge. Blocks travel up as a tally, and the root's tally travels down. The yes votes from
this side of an edge are sent to the neighbour once they are complete. That hides which member is late, so partial
progress is also forwarded in a round that a member *watches*, or that takes too long.

Identical blocks are merged (see ``tally``), and every member computes the same summary and verdict as in a full mesh.
The root does not compute the summary for the others, so that the same code runs in both. A yes travels as one bit, and
nothing else of a ``PeerVote`` is forwarded.

Fences are not flooded, because every leader would handle one frame per member.

News of which members have posted is not sent on a short timer, which would fire in most steps. Groups that need it at
once watch the round: those that train in windows, and busy ones. It then arrives up to 10 ms late per hop, which
extends ``sync_grace_seconds`` by as much.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.topology import Topology, to_bitmap
from torchft_plus.pb import peer_pb2 as pb

WATCHED_MS = 10
"""Updates of a watched round are batched for this many milliseconds."""


class Write(NamedTuple):
    """Send a frame to these neighbours."""

    neighbours: Iterable[int]
    frame: pb.PeerFrame


class Deliver(NamedTuple):
    """Deliver a frame from the member ``rank`` to the step core."""

    rank: int
    frame: pb.PeerFrame


class Ready(NamedTuple):
    """All members are connected. ``hellos`` has their hellos by replica rank."""

    hellos: dict[int, pb.PeerHello]


RelayEffect = Write | Deliver | Ready
Key = tuple[int, int]
"""Step and round."""


@dataclass(slots=True)
class _Round:
    """What a relay knows of one round. ``posted``, ``working`` and ``yes`` are as in ``RoundMessages``."""

    tallies: dict[int, pb.PeerTally] = field(default_factory=dict[int, pb.PeerTally])
    """The tallies of this member and its children, by replica rank."""
    posted: int = 0
    working: int = 0
    yes: int = 0
    yes_complete: set[int] = field(default_factory=set[int])
    """Neighbours that have been sent all yes votes from this side."""
    sent: dict[int, tuple[int, ...]] = field(default_factory=dict[int, tuple[int, ...]])
    """By neighbour, the ``posted``, ``working`` and ``yes`` that it was last sent as partial progress."""
    watched: bool = False
    due_ms: int | None = None
    """When to forward the partial progress, or None if nothing is held back."""


class Relay:
    """Routes frames between the step core and one quorum's connections. In a full mesh it passes them through.

    Args:
        vote_ms: The shortest deadline of a round. After a quarter of it the round becomes watched, so that all
            members know which one is late.
    """

    def __init__(self, topology: Topology, vote_ms: int) -> None:
        self.topology = topology
        self._patience_ms = vote_ms // 4
        self._this_side = {edge: topology.everybody & ~beyond for edge, beyond in topology.beyond.items()}
        """For each neighbour, the members that it reaches through this one, which is included."""
        self._rounds: defaultdict[Key, _Round] = defaultdict(_Round)
        self._oldest: Key = (0, 0)
        """The round of this member's last block. Progress of earlier rounds is not forwarded."""
        self._hellos: dict[int, pb.PeerHellos] = {}
        """Keyed by the neighbour that sent them. This member's own hello is under its own rank."""
        self._greeted: set[int] = set()
        """The neighbours that have been sent the hellos of this side."""

    def connected(self, hellos: dict[int, pb.PeerHello]) -> list[RelayEffect]:
        """Start once all neighbours are connected. ``hellos`` has theirs and this member's."""
        if not self.topology.is_tree:
            return [Ready(hellos)]
        rank = self.topology.rank
        return self._spread_hellos(rank, pb.PeerHellos(by_rank={rank: hellos[rank]}))

    def send(self, frame: pb.PeerFrame, now_ms: int) -> list[RelayEffect]:
        """Broadcast a frame from this member to all others."""
        topology = self.topology
        if not topology.is_tree:
            return [Write(topology.beyond, frame)]
        body = frame.WhichOneof("body")
        own = 1 << topology.rank
        if body == "block":
            block = frame.block
            # This member has received and forwarded everything of the earlier rounds, so they can be dropped.
            key = (block.step, block.round)
            self._oldest = key
            for older in [other for other in self._rounds if other < key]:
                del self._rounds[older]
            here = self._updated_round(key, now_ms)
            here.posted |= own
            if block.weight > 0:
                here.working |= own
            return self._add_tally(here, topology.rank, tally.tally_of(block, topology.rank))
        if body == "vote":
            return self._add_yes((frame.vote.step, frame.vote.round), own, now_ms)
        if body == "progress":
            return self._add_progress(frame.progress, own, now_ms)
        if body == "fenced":
            return [*self._before_fence(), Write(topology.beyond, frame)]
        frame.origin = topology.rank
        return [Write(topology.beyond, frame)]

    def received(self, neighbour: int, frame: pb.PeerFrame, now_ms: int) -> list[RelayEffect]:
        """Handle a received frame. It is forwarded before it is delivered, because the core may answer with a fence."""
        topology = self.topology
        if not topology.is_tree:
            return [Deliver(neighbour, frame)]
        body = frame.WhichOneof("body")
        if body == "fenced":
            return [Deliver(neighbour, frame)]
        if body == "tally":
            if neighbour == topology.parent:
                return [Write(topology.children, frame), Deliver(neighbour, frame)]
            part = frame.tally
            return self._add_tally(self._rounds[part.step, part.round], neighbour, part)
        if body == "progress":
            return [
                *self._add_progress(frame.progress, topology.beyond[neighbour], now_ms),
                Deliver(neighbour, frame),
            ]
        if body == "hellos":
            return self._spread_hellos(neighbour, frame.hellos)
        return [Write(topology.beyond.keys() - {neighbour}, frame), Deliver(frame.origin, frame)]

    def deadline_ms(self) -> int | None:
        """Return when to call ``tick`` next, or None."""
        times = [state.due_ms for state in self._rounds.values() if state.due_ms is not None]
        return min(times) if times else None

    def tick(self, now_ms: int) -> list[RelayEffect]:
        """Forward the partial progress of every round that is due, and mark those rounds as watched."""
        due = [
            key for key, state in self._rounds.items() if state.due_ms is not None and state.due_ms <= now_ms
        ]
        return [write for key in due for write in self._flush(key)]

    def decision_log(self) -> list[str]:
        """Describe each retained round in one line. A relay makes no decisions, so it keeps no history."""
        return [
            f"step {step} round {round_}: tallies of {sorted(state.tallies)}, {state.yes.bit_count()} yes votes"
            for (step, round_), state in self._rounds.items()
        ]

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        for state in self._rounds.values():
            assert state.tallies.keys() <= {self.topology.rank, *self.topology.children}, (
                "tallies come from below"
            )
            assert state.yes <= self.topology.everybody, "only members vote"

    def _spread_hellos(self, source: int, hellos: pb.PeerHellos) -> list[RelayEffect]:
        """Forward hellos like yes votes: send a neighbour those from this side once they are complete."""
        self._hellos[source] = hellos
        missing = {self.topology.rank, *self._this_side} - self._hellos.keys()
        complete = [edge for edge in self._this_side if missing <= {edge} and edge not in self._greeted]
        if missing and not complete:
            return []
        self._greeted.update(complete)
        frame = pb.PeerFrame()
        for part in self._hellos.values():
            frame.hellos.MergeFrom(part)
        effects: list[RelayEffect] = [Write(complete, frame)]
        if not missing:
            effects.append(Ready(dict(sorted(frame.hellos.by_rank.items()))))
        return effects

    def _updated_round(self, key: Key, now_ms: int) -> _Round:
        """Return a round that is about to get news, and make sure that the news is due to be forwarded."""
        here = self._rounds[key]
        if here.due_ms is None:
            here.due_ms = now_ms + (WATCHED_MS if here.watched else self._patience_ms)
        return here

    def _add_tally(self, here: _Round, source: int, part: pb.PeerTally) -> list[RelayEffect]:
        """Record a tally. Once the subtree's is complete, send it up or, at the root, back down."""
        topology = self.topology
        here.tallies[source] = part
        # The sum needs the tallies of all children, and this member's own.
        if len(here.tallies) <= len(topology.children):
            return []
        frame = pb.PeerFrame(tally=here.tallies[topology.rank])
        # In the order of the children and not of their arrival, so that the sums do not depend on timing.
        tally.add(frame.tally, [here.tallies[child] for child in topology.children])
        if topology.parent is not None:
            return [Write([topology.parent], frame)]
        return [Write(topology.children, frame), Deliver(topology.rank, frame)]

    def _add_progress(self, progress: pb.PeerProgress, speaks_for: int, now_ms: int) -> list[RelayEffect]:
        """Merge a progress frame into its round. Only the yes votes of the members in ``speaks_for`` count."""
        key = (progress.step, progress.round)
        if key < self._oldest:
            return []
        if progress.watched:
            here = self._rounds[key]
            here.posted |= int.from_bytes(progress.posted)
            here.working |= int.from_bytes(progress.working)
            if not here.watched:
                here.watched = True
                here.due_ms = now_ms
        return self._add_yes(key, int.from_bytes(progress.yes) & speaks_for, now_ms)

    def _add_yes(self, key: Key, ranks: int, now_ms: int) -> list[RelayEffect]:
        """Record yes votes, and send them to each neighbour for which this side's are now complete."""
        here = self._updated_round(key, now_ms)
        here.yes |= ranks
        yes = here.yes
        if yes == self.topology.everybody:
            here.due_ms = None
        complete = [
            edge
            for edge, side in self._this_side.items()
            if yes & side == side and edge not in here.yes_complete
        ]
        if not complete:
            return []
        here.yes_complete.update(complete)
        step, round_ = key
        progress = pb.PeerProgress(step=step, round=round_, yes=to_bitmap(yes))
        return [Write(complete, pb.PeerFrame(progress=progress))]

    def _before_fence(self) -> list[RelayEffect]:
        """Flush the yes votes that were held back: a fence without a preceding yes counts as a no (rule M3)."""
        return [write for key, here in self._rounds.items() if here.yes for write in self._flush(key)]

    def _flush(self, key: Key) -> list[RelayEffect]:
        """Mark a round as watched, and send each neighbour this side's partial progress if that has changed."""
        here = self._rounds[key]
        step, round_ = key
        writes: list[RelayEffect] = []
        here.watched = True
        here.due_ms = None
        for edge, side in self._this_side.items():
            known = (here.posted & side, here.working & side, here.yes & side)
            if here.sent.get(edge) != known and here.yes != self.topology.everybody:
                here.sent[edge] = known
                posted, working, yes = map(to_bitmap, known)
                progress = pb.PeerProgress(
                    step=step, round=round_, watched=True, posted=posted, working=working, yes=yes
                )
                writes.append(Write([edge], pb.PeerFrame(progress=progress)))
        return writes
