"""Protects a run from a training loop that ends on the script's own step counter.

Such a counter misses the steps for which its group was down, so that group would train on after the others have
finished. A group that has missed steps says so in each step, unless its script uses the run's step. When another group's
script leaves the loop, that group ends the run with one more step, which no group applies.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.scripting.torchft_api.manager import Manager

logger = logging.getLogger(__name__)

_MISCOUNTS = "miscounts"
_FINISHED = "finished"
_FIX = "end the loop on accelerator.completed_steps, or with set_trigger() and check_trigger()"
_TELL_THE_STEP = ("current_step", "last_commit", "progress", "state_dict", "batches_committed")
_RESUME = ("load_checkpoint", "load_progress", "load_state_dict")


def only_stops(manager: Manager) -> bool:
    """Return whether the last step only told the groups that the run has finished, so that it must not be applied."""
    return job_of(manager).step.notes.total(_FINISHED) > 0


class StepCounterGuard:
    """Ends the loop of a group that has missed steps when the other groups end theirs, or else raises an error.

    Args:
        manager: this rank's Manager.
        fix: how a script of this framework should end its loop.
        has_registered: the script has registered state with ``manager`` already.
    """

    def __init__(self, manager: Manager, fix: str = _FIX, has_registered: bool = False) -> None:
        self._manager = manager
        self._notes = job_of(manager).step.notes
        self._fix = fix
        self.reads_step = False
        """The script has read the run's step."""
        self.knows_step = False
        """The script has another way to end its loop at the right step, so that is trusted too."""
        self.counted = manager.current_step()
        """The value of a counter that the script increments in each step."""
        self.finished = False
        """The other groups have finished, and the last step must not be applied."""
        self._has_registered = has_registered
        for name in _TELL_THE_STEP:
            _notice_script_calls(manager, name, self._note_read)
        for name in _RESUME:
            _notice_script_calls(manager, name, self._note_resume)
        for name in dir(manager.state):
            if name.startswith("register_"):
                _notice_script_calls(manager.state, name, self.note_registration)

    @property
    def has_registered(self) -> bool:
        """Whether the script has registered state of its own, which may hold its counter."""
        return self._has_registered or bool(self._manager.script_state.callables)

    def note_registration(self) -> None:
        """Call when the script registers state of its own."""
        self._has_registered = True

    @property
    def has_missed_steps(self) -> bool:
        """Whether a counter of the script would differ from the run's step."""
        return self.counted != self._manager.current_step()

    def before_backward(self) -> None:
        """Tell the other groups if the script's counter is wrong."""
        if self._miscounts():
            self._notes.add(_MISCOUNTS)

    def after_backward(self) -> None:
        """Count the step, and set ``finished``."""
        self.counted += 1
        self.finished = only_stops(self._manager)
        if self.finished:
            self._warn()

    def stop_others(self, steps: Iterator[Iterable[object]] | None = None) -> None:
        """Call when the script has left its loop. Stops the groups whose counters are wrong, if this group's is right.

        Args:
            steps: the loader's next steps, if the loop was over those. This group must then draw its share of the batches.
        """
        manager = self._manager
        if self._notes.total(_MISCOUNTS) and not (self.finished or self._miscounts()):
            if steps is None:
                manager.ensure_step()
                self._notes.add(_FINISHED)
                manager.should_commit()
            else:
                batches = next(steps, ())
                self._notes.add(_FINISHED)
                for _ in batches:
                    pass
            self.counted = manager.current_step()
            self.finished = True
            self._warn()

    def refuse_to_continue(self) -> None:
        """Call when the script begins an epoch. Raises UnsupportedLoopError if the other groups have finished."""
        if self.finished:
            raise UnsupportedLoopError(
                f"the other groups finished after step {self._manager.current_step() - 1}, but this group's loop "
                f"continues, because its step counter restarted with the group: {self._fix}"
            )

    def refuse_wrong_count(self) -> None:
        """Call when the script has left its loop. Raises UnsupportedLoopError if its counter was wrong."""
        if self._miscounts() and not self.finished:
            raise UnsupportedLoopError(
                f"the script left its training loop after step {self._manager.current_step()} of the run, but this "
                f"process has counted {self.counted} steps, so the run did not take the intended number: {self._fix}"
            )

    def _note_read(self) -> None:
        self.reads_step = True

    def _note_resume(self) -> None:
        """The script restores its counter along with the checkpoint."""
        self.counted = self._manager.current_step()

    def _miscounts(self) -> bool:
        return not (self.reads_step or self.knows_step or self.has_registered) and self.has_missed_steps

    def _warn(self) -> None:
        step = self._manager.current_step()
        text = (
            f"training ended after step {step - 1}. Step {step} changed no weights: it only stopped a restarted group "
            f"whose own step counter was behind. To avoid it, {self._fix}"
        )
        logger.warning("%s", text)
        self._manager.events.emit("warning", text=text)


def _notice_script_calls(owner: object, name: str, notice: Callable[[], None]) -> None:
    """Call ``notice`` whenever code outside this package has called the method ``name`` of ``owner``."""
    method = getattr(owner, name)

    @functools.wraps(method)
    def noticing(*args: Any, **kwargs: Any) -> Any:
        result = method(*args, **kwargs)
        caller = sys._getframe(1).f_globals.get("__name__", "")  # pyright: ignore[reportPrivateUsage]
        if not caller.startswith("torchft_plus."):
            notice()
        return result

    setattr(owner, name, noticing)
