"""Decides whether a rehearsal can try a dead link, and follows what the groups do about it. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from lighthouse.history.event import Event

_REHEARSAL_FAULT_S = 30.0
"""The wait for the first effect of a rehearsal's dead link, while its group goes on training."""
_LEAST_GROUPS = 3


class LinkTrial:
    """Reads the ranks' events, because those of a separate Lighthouse do not reach the launcher.

    Args:
        groups: the names of the groups. The second one loses its link, because the first has been killed already.
        ranks: the number of ranks per group. The last one loses the link, because only the first talks to the Lighthouse.
    """

    def __init__(self, groups: Sequence[str], ranks: int) -> None:
        self.victim = groups[min(1, len(groups) - 1)]
        self.rank = ranks - 1
        self._groups = groups
        self._members: dict[str, Sequence[str]] = {}
        """The members of each group's newest quorum."""
        self._trains_without_one = False
        """Whether a step was committed while a group was missing. A script's own arguments may forbid that."""
        self._broken_s: float | None = None
        """When the fault was ordered, until it has had an effect."""
        self.without_victim: set[str] = set()
        """The groups that have been in a quorum without the victim since the fault. A restart may end that within a step."""

    def feed(self, event: Event) -> None:
        """Receive an event from any log."""
        if event.kind == "quorum" and event.group_rank == 0:
            self._members[event.replica_id] = event.texts("members")
            if self.victim not in event.texts("members"):
                self.without_victim.add(event.replica_id)
                self._broken_s = None
        elif event.kind == "commit" and event.group_rank == 0:
            members = self._members.get(event.replica_id, self._groups)
            self._trains_without_one |= len(members) < len(self._groups)
        elif event.kind == "fault":
            self._broken_s = None

    def blocker(self) -> str:
        """Return why the link must not be broken, or an empty string. Call it after the kill has been rehearsed."""
        if len(self._groups) < _LEAST_GROUPS:
            return "with fewer than three groups, no test can tell which end of a link is at fault"
        if not self._trains_without_one:
            return (
                'the others took no step without the killed group, as with min_replica_size or batch = "wait",'
                " so a dead link would stop them too"
            )
        return ""

    def begin(self, now_s: float) -> None:
        """Note that the fault has been ordered."""
        self._broken_s = now_s
        self.without_victim.clear()

    def was_missed(self, now_s: float) -> bool:
        """Return whether the order cannot have reached the rank, if its group commits a step at this time."""
        return self._broken_s is not None and now_s - self._broken_s > _REHEARSAL_FAULT_S
