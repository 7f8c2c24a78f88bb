"""Connects torchtitan's loads, saves and pruning to the keeper of its folder. Only rank 0 of a group that may save has one."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from lighthouse.common.event_schema import Refusal
from lighthouse.common.formats import FormatError
from torchft_plus.core.manager.job.folders.history import Checkpoint, History
from torchft_plus.core.manager.job.folders.history_file import change_history
from torchft_plus.core.manager.job.folders.keeper import FolderKeeper
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines
from torchft_plus.titan.training.port import CheckpointPort, Pruning
from torchft_plus.titan.training.step_folder import StepFolder, Steps

logger = logging.getLogger(__name__)

_NOT_PRUNED = "older checkpoints could not be removed"


class StepKeeper(FolderKeeper):
    """A ``FolderKeeper`` for the layout of ``StepFolder``.

    Args:
        port: torchtitan's checkpoint manager.
        settings, report_loss: see ``FolderKeeper``.
    """

    def __init__(
        self, port: CheckpointPort, settings: Settings, report_loss: Callable[[str, Refusal], object]
    ) -> None:
        self._port = port
        self.folder = StepFolder(port)
        super().__init__(self.folder.storage, self.folder.root, settings, report_loss)
        self._planned: History | None = None
        """The history that begins if this group trains on from the checkpoint that it has loaded."""
        self._has_discarded = False
        self._aside_lock = threading.Lock()
        """Held while files move to or from their place aside."""
        self._complete: list[int] = []
        """The steps that the last pruning has found complete. The next does not ask about them again."""
        self._is_extra: dict[int, bool] = {}
        """By step, whether it does not count towards ``keep_latest_k``. Only other writers' steps cost a request."""
        port.prune_through(lambda saving, prune: self.later(partial(self._prune, saving, prune), _NOT_PRUNED))

    # --- the history ---

    def loaded(self, base: int, steps: Steps) -> None:
        """Plan the history that follows the loaded checkpoint of step ``base``, which was chosen from ``steps``."""
        self._planned = self.folder.history_after(base, steps)
        self._has_discarded = self._planned is not None or bool(steps.discarded)

    def first_commit(self, follows_load: bool, is_writer_group: bool) -> None:
        """Begin the planned history. A launch that never trains changes nothing, and a late group leaves it to the others."""
        if follows_load and self._planned is not None:
            self.begin_history(self._planned)
        self._planned = None
        if follows_load and self._has_discarded and is_writer_group:
            self.later(self._report_discarded, "the discarded checkpoints could not be listed")

    def _report_discarded(self) -> None:
        if discarded := self.folder.steps().discarded:
            logger.warning(
                "%s has checkpoints of a discarded history, of the steps %s. They are loaded only with load_step, do"
                " not count towards keep_latest_k, and stay until this run saves the same step",
                self.name,
                ", ".join(map(str, sorted(discarded))),
            )

    def has(self, step: int) -> bool:
        """Return whether the current history is known to have a complete checkpoint of ``step``."""
        self.await_upkeep(deadlines.RELEASE_OF_FOLDER_S)  # It may still change the history.
        with contextlib.suppress(OSError, FormatError):
            if not self.owner.is_ousted:
                self.prepare_save()
            return step in self.folder.steps().current
        return False

    # --- saves ---

    def make_room(self, step: int, forget: Callable[[], object]) -> bool:
        """Free the place of ``step``, and return whether files are aside. ``forget`` precedes any removal."""
        places = self.folder.places(step)
        # The upkeep may hang while it holds the lock, and concerns only steps that have files.
        if not (self.folder.storage.names(places.usual.folder) or places.has(places.aside)):
            return False
        with self._aside_lock:
            return places.set_aside(before_removal=forget)

    def settle(self, step: int) -> bool:
        """See ``Replacement.settle``."""
        with self._aside_lock:
            is_in_place = self.folder.places(step).settle()
            self.folder.remove_empty_aside(step)
        return is_in_place

    def saved(self, step: int, is_extra: bool = False) -> None:
        """Call when a save is complete."""
        self._is_extra[step] = is_extra
        self.later(partial(self._tidy, step, self._port.keep), "what an earlier save has left remains")

    def _tidy(self, saved: int, keep: int) -> None:
        """Remove what dead writers have left aside, once it is replaced."""
        # Only torch's format has an id. In another, the new checkpoint would pass for the discarded one.
        change_history(
            self.folder.storage, self.folder.root, lambda history: history.with_new(Checkpoint(saved, ""))
        )
        left = self.folder.aside_steps()
        if not (left and self.may_remove()):
            return
        with self._aside_lock:
            steps = self.folder.steps()
            for step in left:
                places = self.folder.places(step)
                if places.is_replaced() or steps.is_superseded(step, saved, keep):
                    places.drop_aside()
                    self.folder.remove_empty_aside(step)

    def _prune(self, saving: int, prune: Pruning) -> None:
        if self.may_remove():
            steps = self.folder.steps(
                [*self._complete, saving]
            )  # The running save does not count either way.
            complete = [step for step in steps.current if step < saving and step not in steps.aside]
            for step in set(complete).difference(self._is_extra.copy()):
                self._is_extra[step] = self.folder.is_extra(step)
            self._complete = complete
            regular = replace(steps, current=[step for step in steps.current if not self._is_extra.get(step)])
            prune(lambda step, keep: regular.is_superseded(step, saving, keep))


class StepWrite:
    """Rank 0's part in one save, around torchtitan's own.

    Args:
        keeper: None on the other ranks, where the methods do nothing.
        port, step, last_step: as for ``CheckpointPort.save``.
        forget: called with the path of a checkpoint that is moved aside.
        is_extra: the checkpoint does not count towards ``keep_latest_k``.
    """

    def __init__(
        self,
        keeper: StepKeeper | None,
        port: CheckpointPort,
        step: int,
        last_step: bool,
        forget: Callable[[str], object],
        is_extra: bool = False,
    ) -> None:
        self._is_extra = is_extra
        self._keeper = keeper
        self._port = port
        self._step = step
        self._last_step = last_step
        self._forget = forget
        self._has_begun = False
        """Whether the save may have changed the folder, so that ``discard`` has something to undo."""
        self._replaces = False
        """Whether an earlier checkpoint of the step may be aside until the save has ended."""

    def begin(self) -> None:
        """Make the step's folder ready to be written. Raises OSError."""
        self._has_begun = False
        self._replaces = False
        if self._keeper is None:
            return
        self._keeper.prepare_save()
        self._has_begun = True
        path = self._port.path_of(self._step, self._last_step)
        if path == self._port.path_of(self._step):  # A final export may have a folder of its own.
            self._replaces = True
            self._replaces = self._keeper.make_room(self._step, lambda: "://" in path or self._forget(path))

    def complete(self) -> None:
        """Tidy the folder after a save that has succeeded. Never raises."""
        if self._keeper is None or self._keeper.owner.is_ousted:
            return
        if self._replaces:
            with contextlib.suppress(OSError):
                self._keeper.settle(self._step)
        if self._is_extra:
            mark = partial(self._keeper.folder.mark_extra, self._step)
            self._keeper.later(mark, f"step-{self._step} counts towards keep_latest_k")
        self._keeper.saved(self._step, self._is_extra)

    def discard(self) -> None:
        """Remove what a failed save has left, because it would use disk space. Raises OSError."""
        if self._keeper is None or not self._has_begun or self._keeper.owner.is_ousted:
            return
        if not (self._replaces and self._keeper.settle(self._step)):
            self._port.remove(self._step, self._last_step)
