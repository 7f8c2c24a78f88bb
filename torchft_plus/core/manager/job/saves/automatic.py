"""What the core knows of a front end that saves by itself."""

from __future__ import annotations

from typing import Protocol


class AutomaticSaves(Protocol):
    """Lets ``verify`` time a total loss, so that the job must resume from such a save."""

    @property
    def writes_states(self) -> bool:
        """Whether further saves follow."""
        ...

    @property
    def is_idle(self) -> bool:
        """Whether no write continues in the background."""
        ...

    def hasten(self) -> None:
        """End the running interval. Call on the writer's rank 0."""
        ...
