"""Which group writes the job's logs, checkpoints and final model. Pure.

Group 0 may restart from the last checkpoint while the others are still finishing. It then counts as the writer until its
first ``saving(last=True)``, or the end of a framework's training. From there it leaves the output to them.
"""

from __future__ import annotations

from collections.abc import Mapping

from lighthouse.common.messages import Head
from lighthouse.core.barrier_service import is_first_group
from torchft_plus.pb import peer_pb2 as pb

_RECENT_COMMITS = 64
_MOST_RECENT_FAILURES = 8
"""A missing save is tried by at most so many groups in a row. Each takes four commits, so all their failures are recent."""


class WriterRole:
    """Elects the writer: the first member of the quorum that committed the last step.

    Members keep their order from quorum to quorum, and a group that returns goes last. So the writer is the process that
    has gone longest without missing a step, which matters for state that a script has not registered.

    After a failed save, the groups *bid* for the role with their steps. A bid is the step of the group's last failed save,
    or 0, and the lowest wins. The writer's bid tells the others of its failure, and those that can beat it bid in the next
    step. So the role moves with the second commit, only to a group that holds the state, and goes round if all groups fail.
    The group that has lost the role then asks for a new save, unless its successor has just failed too.

    ``elect`` gives all ranks of a group the same fields. Between two elections, the barrier service may move the role:
    ``Barriers`` then changes ``writer`` and ``term`` on rank 0, and ``ReplicaGroup.from_leader`` copies them to the others.

    Args:
        replica_id: the name of this group.
    """

    def __init__(self, replica_id: str) -> None:
        self._own = replica_id
        self.head: Head | None = None
        """The commit from which the election follows; None until a step has begun."""
        self.committed = False
        """This process committed ``head`` itself."""
        self.members: tuple[str, ...] = ()
        """The groups of the quorum that elected ``writer``."""
        self.writer = replica_id if is_first_group(replica_id) else ""
        """The writer's name, or empty if this group does not know it. Before the first step it is the group of index 0."""
        self.term = 0
        """How often the role has moved since ``head``, or since the group left. The highest term names the writer."""
        self.holds_state = True
        """Whether this group could write. If False, it is not the writer, whatever ``writer`` says."""
        self.is_leaving = False
        """The group has left the run with the state. Such groups take over each other's saves.

        It stays set if another group trains on. ``holds_state`` is then False.
        """
        self.is_self_appointed = False
        """The barrier service has not answered this leaving group, so others may act as the writer too. Only rank 0 knows."""
        self.was_outbid = False
        """The writer before ``head`` has lost the role to a lower bid, so it was alive and has made its own saves."""
        self.must_ask_for_save = False
        """This group has just lost the role over a save that is still missing, and the new writer may well succeed."""
        self._owes_save = False
        self._failed_step = 0
        """The step of this group's last failed save, or 0. It is the group's bid, and a later success does not reset it."""
        self._winning_bid = 0
        """The bid with which the last election was won, or 0 if nobody bid."""
        self._last_bids: dict[str, int] = {}
        """The newest bid of each of ``members`` that has made one."""

    @property
    def is_writer_group(self) -> bool:
        """Whether this group is the writer."""
        return self.holds_state and self.writer == self._own

    @property
    def has_index(self) -> bool:
        """Whether the groups' names say which of them writes before the first step."""
        return self._own[-1].isdigit()

    def elect(
        self,
        quorum: pb.ConfigureCommand | None,
        head: Head,
        holds_state: bool,
        committed: bool,
        bids: Mapping[str, int],
    ) -> None:
        """Take the writer of ``head`` from ``quorum`` and its ``bids``. All ranks of a group call this at the same points."""
        self.members = () if quorum is None else tuple(quorum.members)
        previous = self.writer
        candidates = [name for name in self.members if name in bids] or self.members[:1]
        self.writer = min(candidates, key=lambda name: bids.get(name, 0), default="")
        self.was_outbid = previous in bids and previous != self.writer
        self._winning_bid = bids.get(self.writer, 0)
        self._last_bids = {
            name: bid for name, bid in {**self._last_bids, **bids}.items() if name in self.members
        }
        recent = [name for name, bid in self._last_bids.items() if bid and head.step - bid < _RECENT_COMMITS]
        may_succeed = self.writer not in recent and len(recent) < _MOST_RECENT_FAILURES
        has_lost_role = previous == self._own != self.writer
        self.must_ask_for_save = self._owes_save and has_lost_role and may_succeed
        self._owes_save &= self.writer == self._own
        self.head = Head(head.step, head.quorum_id)
        self.committed = committed
        self.term = 0
        # The barrier service knows one process for each name, so a successor leaves all writing to the others.
        self.holds_state = holds_state and not (quorum is not None and quorum.successor)

    def save_failed(self, step: int, is_owed: bool) -> None:
        """Record that a save has not happened at ``step``, and whether it should be made up for. Any thread may call this."""
        self._owes_save |= is_owed
        self._failed_step = max(step, self._failed_step)

    def save_succeeded(self) -> None:
        """Record that this group has written a checkpoint that replaces the missing ones. Any thread may call this."""
        self._owes_save = False

    @property
    def bid(self) -> int | None:
        """What this group bids in the next step. While no save has failed, no group bids."""
        if not self.holds_state:
            return None
        if self.writer != self._own:
            return self._failed_step if self._failed_step < self._winning_bid else None
        # A writer that owes its role to a bid must repeat it, or the role would go back to the first member.
        is_elected_by_order = self.members[:1] == (self._own,) and not self._failed_step
        return None if is_elected_by_order else self._failed_step

    @property
    def all_others_have_failed(self) -> bool:
        """Whether the quorum has other groups, and each of them has told of a failed save."""
        others = [name for name in self.members if name != self._own]
        return bool(others) and all(map(self._last_bids.get, others))
