"""The number of groups that make a whole step, in a run whose batch is not constant. Pure."""

from __future__ import annotations


class WholeBatch:
    """It is that of the first step, until the run is scaled. While groups then join or leave, each size between is whole."""

    def __init__(self) -> None:
        self._sizes = range(0)
        self._wanted = 0
        """The size that the run is being scaled to, or 0."""
        self._reached_at_step = 0

    def scale(self, groups: int) -> None:
        """Note an order to run this many groups."""
        if self._sizes:
            self._sizes = range(min(self._sizes[0], groups), max(self._sizes[-1], groups) + 1)
            self._wanted = groups

    def agrees(self, step: int, contributors: int) -> bool:
        """Return False if a commit shows that it was short, or that the first step was."""
        if not self._sizes or contributors == self._wanted:
            self._sizes = range(contributors, contributors + 1)
            self._wanted = 0
            self._reached_at_step = step
        # Another group's log may still bring earlier steps.
        return contributors in self._sizes or step < self._reached_at_step
