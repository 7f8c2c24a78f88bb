"""Builds torchtitan's dataloaders: the trainer's own for this group's virtual group, and further ones for standing in."""

from __future__ import annotations

import threading
from collections.abc import Callable

from torchft_plus.core.data.copies.changes import ScriptChanges
from torchft_plus.core.data.copies.identity import Identity
from torchft_plus.core.process import started_threads
from torchft_plus.titan.training.data import GroupPlace, VirtualGroup
from torchft_plus.titan.training.port import Loader


class VirtualGroupLoaders:
    """The dataloaders of one rank. The trainer's own is built at once.

    Args:
        build: Returns a new dataloader for a virtual group.
        virtual_group: The virtual group of the trainer's own.
        place: This rank's place in its group.
        stands_in: Whether this group may have to read other virtual groups.
        is_from_config: False if the trainer has built its dataloader by itself, and ``build`` only returns that.
    """

    def __init__(
        self,
        build: Callable[[VirtualGroup], Loader],
        virtual_group: VirtualGroup,
        place: GroupPlace,
        stands_in: bool,
        is_from_config: bool = True,
    ) -> None:
        self.is_from_config = is_from_config
        self._build = build
        self._place = place
        self._building = threading.Lock()
        self.virtual_group = virtual_group
        started_threads.begin()
        with self.identity(virtual_group):
            self.own = build(virtual_group)
        has_threads = started_threads.end()
        self.changes = ScriptChanges(self.own, (), self.identity(virtual_group)) if stands_in else None
        """What the trainer does to ``own``. The other loaders repeat it."""
        if self.changes is not None:
            self.changes.has_threads = has_threads

    def identity(self, virtual_group: VirtualGroup) -> Identity:
        """Return the block in which a loader of ``virtual_group`` is built and read."""
        return Identity(*self._place.in_stock_job(virtual_group))

    def further(self, virtual_group: VirtualGroup) -> Loader:
        """Return a new dataloader. Any thread."""
        with self._building, self.identity(virtual_group):
            return self._build(virtual_group)
