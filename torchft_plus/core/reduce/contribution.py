"""How one rank's gradients and buffers enter a step's sum. Pure."""

from __future__ import annotations

from enum import Enum, auto


class GradientHandling(Enum):
    """What becomes of a gradient that arrives."""

    COUNTED = auto()
    IGNORED = auto()
    """Its backward belongs to no step."""


class BufferRole(Enum):
    """Where the buffers of a step come from."""

    AVERAGED = auto()
    SENT = auto()
    """All groups take those of this group's rank 0. At most one group has this role in a step."""
    RECEIVED = auto()


class RankCombination(Enum):
    """How the ranks of a group combine their gradients."""

    AVERAGED = auto()
    SUMMED = auto()
    """The script sums them itself, so they must not be averaged."""


class Contribution:
    """The training loop's choices for a ``GradientReducer``. The reducer reads them, and only these methods change them."""

    def __init__(self) -> None:
        self._handling = GradientHandling.COUNTED
        self._buffers = BufferRole.AVERAGED
        self._ranks = RankCombination.AVERAGED
        self._unit: float | None = None

    @property
    def handling(self) -> GradientHandling:
        """What becomes of the next gradient."""
        return self._handling

    @property
    def buffers(self) -> BufferRole:
        """Where the buffers come from."""
        return self._buffers

    @property
    def ranks(self) -> RankCombination:
        """How the group's ranks combine their gradients."""
        return self._ranks

    @property
    def unit(self) -> float | None:
        """The divisor of the weighted sum in ``.grad`` (see ``AccumulationSums``), or None if ``.grad`` is this rank's mean."""
        return self._unit

    def pause(self) -> None:
        """Ignore the gradients of the next backward passes."""
        self._handling = GradientHandling.IGNORED

    def resume(self) -> None:
        """Count gradients again."""
        self._handling = GradientHandling.COUNTED

    def take_buffers_of_one_group(self, is_this_one: bool) -> None:
        """Stop averaging the buffers. Call again if another group is to send them."""
        self._buffers = BufferRole.SENT if is_this_one else BufferRole.RECEIVED

    def leave_ranks_to_script(self) -> None:
        """Declare that the script sums the gradients of the group's ranks. Call before the first step."""
        self._ranks = RankCombination.SUMMED

    def weigh_in(self, unit: float) -> None:
        """Declare that ``.grad`` is a weighted sum divided by ``unit``."""
        self._unit = unit
