"""The connections between a quorum's leaders: a full mesh if it is small, else a tree (rule M12). Pure.

Sets of replica ranks are integers with one bit per rank.

Even in a tree, data positions, ``PeerWaiting`` and the offers of an NCCL build grow with the quorum.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TreeShape:
    """The shape of the tree, equal on all members. Only the simulator and benchmarks change the default."""

    above: int = 8
    """Use a tree above this many members. Up to it, a full mesh is faster."""
    fan_out: int = 4

    def ranks_in_a_frame(self, ranks: int, members: int) -> int:
        """Return the most ranks whose data one frame can carry.

        A block covers the ranks of one group, a commit one rank of each group, and a tally all ranks.
        """
        return ranks * members if members > self.above else max(ranks, members)


DEFAULT_SHAPE = TreeShape()


class Topology:
    """One member's view. The tree is in heap order, so joiners, which come last in a quorum, are its leaves."""

    def __init__(self, members: int, rank: int, shape: TreeShape = DEFAULT_SHAPE) -> None:
        self.members = members
        self.rank = rank
        self.everybody = (1 << members) - 1
        self.is_tree = members > shape.above
        self._fan_out = shape.fan_out
        self.parent = (rank - 1) // shape.fan_out if self.is_tree and rank else None
        self.children = list(self._children(rank)) if self.is_tree else []
        self.beyond: dict[int, int] = {}
        """For each neighbour, the members that are reached through it, itself included."""
        if not self.is_tree:
            self.beyond = {other: 1 << other for other in range(members) if other != rank}
        if self.parent is not None:
            self.beyond[self.parent] = self.everybody & ~self._subtree(rank)
        self.beyond |= {child: self._subtree(child) for child in self.children}

    def nearest_first(self, ranks: int) -> list[int]:
        """Return the other members in ``ranks``, nearest first.

        A silent member hides all members behind it, so the nearest is the one to blame.
        """
        others = [rank for rank in range(self.members) if ranks >> rank & 1 and rank != self.rank]
        return sorted(others, key=self._hops) if self.is_tree else others

    def _children(self, rank: int) -> range:
        return range(self._fan_out * rank + 1, min(self.members, self._fan_out * (rank + 1) + 1))

    def _subtree(self, rank: int) -> int:
        """Return the set of ``rank`` and all members below it."""
        return (1 << rank) + sum(map(self._subtree, self._children(rank)))

    def _hops(self, other: int) -> int:
        """Return the number of edges between this member and ``other``."""
        own = self.rank
        hops = 0
        while own != other:
            # In heap order the higher rank is never an ancestor of the lower, so it moves up to its parent.
            if own > other:
                own = (own - 1) // self._fan_out
            else:
                other = (other - 1) // self._fan_out
            hops += 1
        return hops


def to_bitmap(ranks: int) -> bytes:
    """Return the wire form of a set of ranks, which ``int.from_bytes`` reads."""
    return ranks.to_bytes((ranks.bit_length() + 7) // 8)
