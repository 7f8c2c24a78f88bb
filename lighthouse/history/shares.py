"""Tracks whether a run had fewer groups than virtual groups, with a loader that reads only its own group's data."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.event import Event


@dataclass(slots=True)
class OwnShares:
    """Built from the ranks' ``own_share`` events and the launcher's ``run`` and ``scale`` events."""

    loader: str = ""
    shares: int = 0
    """The number of groups for which ``loader`` has split the data, or 0 if there is no such loader."""
    fewest_groups: int = 0
    """The fewest groups that the run was started with or scaled to, or 0 if it always had ``max_replicas``."""
    max_replicas: int = 0

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.kind == "own_share" and event.integer("groups") > self.shares:
            self.loader, self.shares = event.text("loader"), event.integer("groups")
        elif event.replica_id == "launcher" and event.kind in ("run", "scale"):
            self.max_replicas = event.integer("max_replicas") or self.max_replicas
            if 0 < (count := len(event.texts("groups"))) < (self.fewest_groups or self.max_replicas):
                self.fewest_groups = count

    def merge(self, earlier: OwnShares) -> None:
        """Add what an earlier launcher knew, since its events may have been rotated out of the logs."""
        if earlier.shares > self.shares:
            self.loader = earlier.loader
            self.shares = earlier.shares
        self.fewest_groups = min(filter(None, (self.fewest_groups, earlier.fewest_groups)), default=0)

    def warning(self, groups: int) -> str:
        """Return what an operator who scales the run to ``groups`` groups should know, if anything."""
        if groups >= self.shares:
            return ""
        return (
            f"{self._unread(groups)}, so samples are skipped, or repeated in the next epoch. A constant batch,"
            " as in TorchTitan, loader.steps() and ConstantBatch, reads all data with any number of groups"
        )

    def reservations(self) -> list[Reservation]:
        """Return the caveats for the verdict."""
        if not 0 < self.fewest_groups < self.shares:
            return []
        return [
            Reservation(
                Code.DATA_UNREAD,
                f"samples may have been skipped or repeated ({self._unread(self.fewest_groups)})",
            )
        ]

    def _unread(self, groups: int) -> str:
        return f"at a scale of {groups}, {self.loader} reads the data of only {groups} of {self.shares} virtual groups"
