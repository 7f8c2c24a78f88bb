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
    named_group: int | None = None
    """The index that the script has given this group, if any."""

    def of(self, virtual_group: int) -> int:
        """Return the virtual rank that this process plays for ``virtual_group``."""
        return virtual_group * self.ranks + self.rank

    @property
    def home_group(self) -> int:
        """The virtual group that this group computes while nothing has failed."""
        if self.group is not None:
            return self.group
        return home_group(self.manager, self.groups) if self.named_group is None else self.named_group

    @property
    def home(self) -> int:
        """The virtual rank that this process plays while nothing has failed."""
        return self.of(self.home_group)
