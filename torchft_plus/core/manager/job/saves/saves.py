"""Where a front end asks for a save."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator
from typing import Any, Protocol

from torchft_plus.core.manager.job.checkpoints import Checkpoints
from torchft_plus.core.manager.job.saves.calls import Request, RunningSave
from torchft_plus.core.manager.job.saves.saved_files import SavedFiles
from torchft_plus.core.manager.job.training_end import TrainingEnd


class AutomaticSaves(Protocol):
    """A front end that saves by itself. Lets ``verify`` time a total loss, so that the job must resume from such a save."""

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


class Saves:
    """Runs a front end's saves through ``Checkpoints``, and treats a last one as the end of training.

    The ``options`` of each method are fields of ``Request``.
    """

    def __init__(self, checkpoints: Checkpoints, files: SavedFiles, end: TrainingEnd) -> None:
        self.checkpoints = checkpoints
        self.files = files
        self._end = end
        self.automatic: AutomaticSaves | None = None
        """Set by a front end that saves by itself."""

    @contextlib.contextmanager
    def saving(self, name: str = "", **options: Any) -> Generator[RunningSave]:
        """Run the block as one save. See ``Checkpoints.saving``."""
        with self._finishing_if_lost(), self.checkpoints.saving(self._request(name, options)) as save:
            yield save

    def save(self, name: str, write: Callable[[RunningSave], object], **options: Any) -> bool:
        """Run ``write`` as a save that may turn out to be the last. See ``Checkpoints.save``."""
        with self._finishing_if_lost():
            return self.checkpoints.save(self._request(name, options), write)

    def run(self, name: str, write: Callable[[RunningSave], object], **options: Any) -> RunningSave:
        """Run ``write`` as a save, for a front end that knows its last one. See ``Checkpoints.run``."""
        with self._finishing_if_lost():
            return self.checkpoints.run(self._request(name, options), write)

    def _request(self, name: str, options: dict[str, Any]) -> Request:
        request = Request(name, **options)
        if request.last:
            self._end.settle_role()
            if not request.local:  # ``yield_role`` needs all ranks.
                self._end.yield_role(request.misuse)
        return request

    @contextlib.contextmanager
    def _finishing_if_lost(self) -> Generator[None]:
        """Finish training if no group could write a last save. No step is left, so a launcher must not restart this group."""
        try:
            yield
        except OSError as error:
            if error is self.checkpoints.lost_last_save:
                self._end.finish()
            raise
