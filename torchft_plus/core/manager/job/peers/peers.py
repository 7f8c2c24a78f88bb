"""What a front end does together with the other groups outside the steps: barriers, shared work and last output."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager

from lighthouse.core.barrier_service import BarrierAction
from lighthouse.core.shared_work import Work
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.barriers import Barriers
from torchft_plus.core.manager.job.peers.shared_work import Parts
from torchft_plus.core.manager.job.peers.writer_role import WriterRole
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings


class Peers:
    """Coordinates a whole group with the others. Rank 0 talks to them through ``barriers``, and tells the other ranks.

    Args:
        phase: the Manager's method.
    """

    def __init__(
        self,
        settings: Settings,
        status: RankStatus,
        role: WriterRole,
        group: ReplicaGroup,
        barriers: Barriers,
        events: JobEvents,
        phase: Callable[[str], AbstractContextManager[object]],
    ) -> None:
        self._settings = settings
        self._status = status
        self._role = role
        self._group = group
        self._barriers = barriers
        self._events = events
        self._phase = phase
        self.starting_groups = 0
        """How many groups the run starts with, or 0 if that is unknown. The first step waits for them (rule R3)."""
        self.output_folder = ""
        """Where the trainer writes, if that is known. Without a job ID, the other groups must name the same (rule L14)."""
        self.checkpoint_folders: list[str] = []
        """Like ``output_folder``, for the folders that the script has named for its checkpoints."""
        self._part_s: dict[str, float | None] = {}
        """How long a part of each shared computation took the last time."""

    def report_presence(self) -> None:
        """Before the first step, make other groups wait for this one in their barriers, however long it prepares."""
        self._barriers.report_presence(wait=False)

    def barrier(self, between_steps: bool = False) -> None:
        """Wait for the whole job, before the first step or after ``finish``. Call on all ranks; it is their barrier too.

        If the writer has died after the last step, another group is the writer afterwards. During training this does
        nothing, unless ``between_steps`` is set: the other groups then wait for the writer, which waits for nobody.
        """
        training = self._status.started and not self._status.finished
        if training and (self._status.has_left or not between_steps):
            return
        self._group.exchange(None)
        self._group.from_leader(lambda: self._barriers.barrier(only_writer=training))

    def pass_barriers(self) -> None:
        """Release the groups in a barrier that the writer skips. Call before each step, if barriers lie between steps."""
        if self._role.committed and self._role.is_writer_group and not self._status.has_left:
            self._barriers.pass_barriers()

    @property
    def sharing_groups(self) -> int:
        """The number of groups that have contributed to the last step, if this one has just committed it. Otherwise 1."""
        status = self._status
        has_committed = self._role.committed and self._role.holds_state
        is_between_steps = has_committed and not (status.is_in_step or status.has_left)
        outcome = status.last_outcome
        return outcome.contributors if outcome is not None and is_between_steps else 1

    def share_work[R: (float, str)](
        self,
        name: str,
        parts: int,
        compute: Callable[[int], R],
        must_hurry: Callable[[], bool] = lambda: False,
        at_hand: Mapping[int, R] | None = None,
    ) -> list[R]:
        """Return ``compute`` of each part, some of them from other groups that make this call. Call on all ranks.

        This group computes the parts of any group that fails or is too slow. It waits for none once it ``must_hurry``.
        A group that has some results ``at_hand`` gets no other part unless one is late.
        """
        key = self._barriers.key_of(f"{name} {self._settings.version}")
        shared = Parts(
            parts,
            lambda results: self._barriers.report_work(Work(key, parts, results)),
            self._part_s.get(name),
        )
        for part, result in (at_hand or {}).items():
            shared.computed(part, result, 0.0)

        def next_part() -> int | None:
            # A wait must not count as work, or a hung group would be granted several times that wait (rule M31).
            with self._phase("waiting for other groups"):
                return shared.next_part(must_hurry)

        try:
            while (part := self._group.from_leader(next_part)) is not None:
                began_s = time.monotonic()
                result = compute(part)
                shared.computed(part, result, time.monotonic() - began_s)
        finally:
            self._barriers.report_work(None)
        self._part_s[name] = shared.longest_s
        return self._group.from_leader(lambda: shared.results)

    def announce_last_output(self, name: str) -> Callable[[Callable[[], object]], None]:
        """Announce output of the last step that is no save, and that any group could write. Call on all ranks.

        Returns:
            A function that calls its argument in the writer. The other groups wait, and one takes over if that dies.
        """
        key = self._barriers.key_of(name)
        self._barriers.mark(key, "reached")

        def complete(write: Callable[[], object]) -> None:
            with self._phase("waiting for the writer"):
                answer = self._group.from_leader(lambda: self._barriers.await_save(key, lambda: None))
                if answer == BarrierAction.WRITE:
                    write()
                    self._group.exchange(None)
                    self._barriers.mark(key, "written")

        return complete

    def barrier_with_leavers(self, holds_state: bool) -> bool:
        """Return whether this group must take part in saving the state. Call on all ranks when the group has left."""
        if not all(self._group.exchange(holds_state)):
            return False
        self._role.is_leaving = True
        may_be_behind = self._status.may_be_behind
        if not self._group.from_leader(lambda: self._barriers.barrier_with_leavers(may_be_behind)):
            self._role.holds_state = False
            return False
        if self._settings.group_rank == 0:
            self._events.emit("last_holder", step=self._status.head.step)
        return True
