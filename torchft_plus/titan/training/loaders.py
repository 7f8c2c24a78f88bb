"""Builds torchtitan's dataloaders: the trainer's own for this group's share, and further ones for standing in."""

from __future__ import annotations

import threading
from collections.abc import Callable

from torchft_plus.data.copies.changes import ScriptChanges
from torchft_plus.data.copies.identity import Identity
from torchft_plus.process import started_threads
from torchft_plus.titan.training.data import GroupPlace, Share
from torchft_plus.titan.training.port import Loader


class ShareLoaders:
    """The dataloaders of one rank. The trainer's own is built at once.

    Args:
        build: Returns a new dataloader for a share.
        share: This group's share.
        place: This rank's place in its group.
        stands_in: Whether this group may have to read other shares.
    """

    def __init__(
        self, build: Callable[[Share], Loader], share: Share, place: GroupPlace, stands_in: bool
    ) -> None:
        self._build = build
        self._place = place
        self._building = threading.Lock()
        started_threads.begin()
        with self.identity(share):
            self.own = build(share)
        has_threads = started_threads.end()
        self.changes = ScriptChanges(self.own, (), self.identity(share)) if stands_in else None
        """What the trainer does to ``own``. The other loaders repeat it."""
        if self.changes is not None:
            self.changes.has_threads = has_threads

    def identity(self, share: Share) -> Identity:
        """Return the block in which a loader of ``share`` is built and read."""
        return Identity(*self._place.in_stock_job(share))

    def further(self, share: Share) -> Loader:
        """Return a new dataloader. Any thread."""
        with self._building, self.identity(share):
            return self._build(share)
