"""Which ranks of the stock job a process plays."""

from __future__ import annotations

from dataclasses import dataclass

from torchft_plus.core.manager.manager import Manager
from torchft_plus.scripting.loaders.positions.place import home_group


@dataclass(slots=True)
class VirtualRanks:
    """The place of a process among the virtual ranks of one loader."""

    manager: Manager
    rank: int
    """This process's rank within its group."""
    ranks: int
    """The number of ranks in a group."""
    group: int | None
    """The virtual group that this group always computes. None if the quorum assigns the virtual groups."""
    groups: int
    """The number of virtual groups. A checkpoint can change it until the first step."""

    def of(self, virtual_group: int) -> int:
        """Return the virtual rank that this process plays for ``virtual_group``."""
        return virtual_group * self.ranks + self.rank

    @property
    def home(self) -> int:
        """The virtual rank that this process plays while nothing has failed."""
        return self.of(home_group(self.manager, self.groups) if self.group is None else self.group)
