"""Protects a script's output when a process that has missed steps becomes the writer.

Such a process has the registered state of the run. Its own counters and unregistered objects are behind.
"""

from __future__ import annotations

import logging
import re
from pathlib import Path

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.common.step_counter import StepCounterGuard
from torchft_plus.integrations.hf import checkpoint_folder

logger = logging.getLogger(__name__)

_LAST_NUMBER = re.compile(r"\d+(?=\D*$)")
_COUNTS_AS_PROOF = 2
"""Another number, such as the epoch, may equal the counter once by chance."""
_WRONG_COUNTER = Reservation(
    Code.OWN_COUNTER,
    "a writer had missed steps, and the script has used its wrong step counter for its output",
    is_known=True,
)


class LateWriter:
    """Reports what such a writer may get wrong, and keeps its checkpoints from replacing those of other steps.

    Args:
        job, guard: those of the script's loop.
        steps: where a script of this framework reads the run's step.
        register: what it passes its own state to.
    """

    def __init__(
        self,
        job: Job,
        guard: StepCounterGuard,
        steps: str = "accelerator.completed_steps",
        register: str = "accelerator.register_for_checkpointing()",
    ) -> None:
        self._job = job
        self._guard = guard
        self._steps = steps
        self._register = register
        self._told: set[str] = set()
        self._logged_counts: set[int] = set()
        """The first values of the wrong counter that the script has logged at."""

    def check(self) -> None:
        """Call when the script's code for the last step has run, so that it has had the chance to read the run's step."""
        if self._guard.has_registered or not (self._guard.has_missed_steps and self._job.manager.is_writer()):
            return
        self._tell(
            "warning",
            "became the writer after missing steps, and the script has registered nothing. If it keeps an EMA or other "
            "state outside the model, optimizer and scheduler, it now saves a wrong one: pass those objects to "
            + self._register,
        )
        if not self._guard.reads_step:
            self._report_counter()

    def logged(self, step: object) -> None:
        """Call with the step that the writer passes to its trackers."""
        if self._may_miscount() and isinstance(step, int) and step == self._guard.counted:
            self._report_counter()
            self._note_logged_count(step)

    def folder_for(self, asked: Path) -> Path:
        """Return where to save the checkpoint that the script wants in ``asked``. Rank 0's answer counts."""
        step = self._job.manager.current_step()
        label = _LAST_NUMBER.search(asked.name)
        if label is None or not self._guard.has_missed_steps:
            return asked
        is_counter = self._is_named_by_counter(asked)
        if self._guard.reads_step and not is_counter:
            return asked
        try:
            earlier_step = checkpoint_folder.step_in(asked)
        except OSError:  # The folder may hold another step.
            return asked if int(label[0]) == step else asked.with_name(f"{asked.name}-step-{step}")
        # A script that reads the run's step may still name folders by its counter. An earlier folder of that name shows it.
        if self._guard.reads_step and earlier_step != int(label[0]):
            return asked
        if is_counter:
            number = str(step).zfill(len(label[0]))
            return asked.with_name(asked.name[: label.start()] + number + asked.name[label.end() :])
        if earlier_step not in (None, step):
            return asked.with_name(f"{asked.name}-step-{step}")
        return asked

    def saved(self, asked: Path, folder: Path) -> None:
        """Call on the writer, with the argument and the result of ``folder_for``."""
        if folder != asked:
            self._report_counter()
            text = f"saved step {self._job.manager.current_step()} as {folder.name}, and not as {asked.name}"
            logger.warning("%s %s", self._job.manager.replica_id(), text)
            self._job.services.events.warn(
                "checkpoints were renamed, because the script's own step counter is wrong",
                _WRONG_COUNTER if self._is_named_by_counter(asked) else None,
            )

    def _is_named_by_counter(self, folder: Path) -> bool:
        label = _LAST_NUMBER.search(folder.name)
        is_count = label is not None and int(label[0]) == self._guard.counted
        return is_count and "epoch" not in folder.name.lower()

    def _note_logged_count(self, count: int) -> None:
        if len(self._logged_counts) == _COUNTS_AS_PROOF:
            return
        self._logged_counts.add(count)
        if len(self._logged_counts) == _COUNTS_AS_PROOF:
            text = "values were logged at other steps, because the script's own step counter is wrong"
            self._job.services.events.warn(text, _WRONG_COUNTER)

    def _may_miscount(self) -> bool:
        return self._guard.has_missed_steps and not self._guard.reads_step

    def _report_counter(self) -> None:
        self._tell(
            "own_counter",
            "became the writer after missing steps, so any step counter of the script's own is wrong there: use "
            + self._steps,
        )

    def _tell(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            text = f"{self._job.manager.replica_id()} {text}"
            logger.warning("%s", text)
            self._job.services.events.emit(kind, text=text)
