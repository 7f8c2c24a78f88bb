"""The handover between two incarnations of one group that are members of the same quorum (rule M26). Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from lighthouse.common.messages import Quorum
from torchft_plus.core.manager.protocol.control_blocks import ranks_of
from torchft_plus.core.manager.protocol.group_liveness import GroupLiveness
from torchft_plus.pb import peer_pb2 as pb


class Succession:
    """The successors of ``quorum``, as the member with replica rank ``rank`` sees them."""

    def __init__(self, quorum: Quorum, rank: int) -> None:
        members = quorum.members
        self.successors = frozenset(at for at, member in enumerate(members) if member.successor)
        self.is_successor = rank in self.successors
        # The replica rank of this member's successor or predecessor, or None if it has neither.
        self._other: int | None = None
        if self.successors:
            for at, member in enumerate(members):
                if at != rank and member.process.replica_id == members[rank].process.replica_id:
                    self._other = at

    def committed(self, blocks: Sequence[pb.ControlBlock], liveness: GroupLiveness) -> None:
        """Let a predecessor leave after two commits in a row with a successor that is ready. The first announces that."""
        if self._other is None or self.is_successor:
            return
        was_ready = liveness.successor_is_ready
        liveness.successor_is_ready = is_ready(_block(blocks, self._other))
        if liveness.successor_is_ready:
            liveness.staying_holder_committed(quorum_ends=was_ready)

    def inherit(
        self,
        blocks: Sequence[pb.ControlBlock],
        assignment: Mapping[int, Sequence[int]],
        command: pb.CommitCommand,
    ) -> None:
        """Announce the predecessor's next micro-batches to a successor, or assign them if the predecessor is leaving."""
        if self._other is None or not self.is_successor:
            return
        block = _block(blocks, self._other)
        microbatches = assignment.get(self._other, ())
        # Only such a block ends the quorum with this commit. Until then the predecessor keeps computing them.
        if block.leaves and block.change_wanted:
            command.shards.extend(microbatches)
        else:
            command.coming.extend(microbatches)


def is_ready(block: pb.ControlBlock) -> bool:
    """Return True if the successor that sent ``block`` holds a checked state, has its data, and stays."""
    lacks_state = block.HasField("fetching") or block.fetch_failed or block.returned
    return not (lacks_state or block.abstains or block.leaves or block.canary or block.unproven)


def _block(blocks: Sequence[pb.ControlBlock], rank: int) -> pb.ControlBlock:
    return next(block for at, block in enumerate(blocks) if rank in ranks_of(blocks, at))
