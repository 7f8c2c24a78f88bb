"""Keeps a script's loop over epochs at the run's position, also in a group that restarts or resumes."""

from __future__ import annotations

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from dataclasses import dataclass

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.data.checks.terms import JobTerms
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.job.skipped_data import SETTING, SkippedData
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import RegistrationError
from torchft_plus.core.manager.training.step_data import LoopPhase
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.scripting.loaders.sources.epoch_source import EpochSource
from torchft_plus.scripting.watch.objects import ScriptState

logger = logging.getLogger(__name__)


class DataLoopError(RegistrationError):
    """The loop does not take one step for each batch, or for each ``accumulate`` batches. The process exits with status 2."""


@dataclass(slots=True)
class Draw:
    """The batches of one step."""

    committed: int
    """The committed position when the step began."""
    start: int
    end: int
    """The position after the batches that a flat loop has drawn."""
    count: int = 0
    """The batches that a flat loop has drawn. In a ``Step``, which takes them all, ``accumulate``."""
    ends_epoch: bool = False


class EpochLoop(ABC):
    """The part of a loader that begins steps and counts epochs.

    Args:
        manager: this rank's Manager, before its first step.
        name: the loader's name.
        accumulate: batches of each virtual rank in a step.
    """

    def __init__(self, manager: Manager, name: str, accumulate: int) -> None:
        if accumulate < 1:
            raise ValueError(f"accumulate is {accumulate}: it must be at least 1")
        self._manager = manager
        self._name = name
        self.accumulate = accumulate
        self._yields_nothing = False
        self._loop_epoch = 0
        """The epoch that the script's loop is in, or is about to begin."""
        self._announced: int | None = None
        """The epoch that ``epochs`` has yielded, until the script asks for its batches."""
        self._counts_epochs = True
        """The script does not set the epoch, so iterations are counted from 0."""
        self._draw: Draw | None = None
        """The draw of the running step."""
        self._ended: Draw | None = None
        """The draw of the last step, until ``_settle`` has seen the outcome."""
        self._warned_of_mismatch = False
        self._phase = LoopPhase()
        self._least_steps: int | None = None
        """The fewest steps that the loop has taken for one draw. A GAN takes two."""
        self._is_cut_off = job_of(manager).end.is_cut_off
        self._was_cut_off = False
        self._skipped_data = job_of(manager).parts.get(SkippedData)
        manager.follow(self)
        self._held = job_of(manager).resuming.held_values
        self._begun = job_of(manager).record.epochs
        job_of(manager).record.register()
        self._attributes = attributes_of(manager.state)
        self._terms = JobTerms(manager, name)
        job_of(manager).parts.add(self._terms)

    @property
    @abstractmethod
    def _source(self) -> EpochSource: ...

    @property
    def epoch(self) -> int:
        """Epoch of the next uncommitted batch, from 0. A restarted group knows it once its first step has begun."""
        return self._position() // self._source.period

    @property
    def sampler(self) -> EpochLoop:
        """The loader itself, so that ``loader.sampler.set_epoch(epoch)`` works."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """Name the epoch of the next iteration. That iteration is empty if the run is already in a later epoch.

        Within ``epochs``, before the epoch's batches, the epoch is known. Another number then only chooses their order.
        """
        if self._announced is not None and epoch != self._announced:
            self._source.told_epochs[self._announced] = epoch
            return
        self._settle()
        self._loop_epoch = max(self._loop_epoch, epoch)
        self._counts_epochs = False

    def epochs(self, stop: int, *, start: int = 0) -> Iterator[int]:
        """Yield the run's epochs below ``stop``. In a restarted or resumed group, the first is the run's current one.

        If a checkpoint was saved within the batch loop, after an epoch's last batch, that epoch comes first and has no
        batches, so that the code after its batch loop still runs.

        Args:
            stop: the number of epochs of the whole run.
            start: the first epoch, if the script has loaded a checkpoint of its own that has no data position.
        """
        self._attributes.training_begins(after_set_up=True)
        self._terms.add_end("the number of epochs", stop)
        self.set_epoch(start)
        if (unclosed := self._unclosed_epoch()) is not None and start <= unclosed < stop:
            yield from self._close(unclosed, last=unclosed + 1 == stop)
        self._begun[self._inside] = -1
        while self.epoch < stop and not self._is_cut_off():
            self._locate()
            if (epoch := self.epoch) >= stop:
                return
            self._restore_held()
            self.set_epoch(epoch)
            yield from self._announce(epoch)
            self._begun[self._inside] = -1
            self.set_epoch(epoch + 1)

    # --- for the Manager (DataOfSteps) ---

    def abstention(self) -> str | None:
        """See ``DataOfSteps``."""
        if self._draw is None or self._draw.committed == self._committed():
            return None
        return f"the batch was drawn at position {self._draw.start}, but the run is at {self._committed()}"

    def positions(self) -> dict[str, int]:
        """See ``DataOfSteps``."""
        if not self._manager.is_participating():
            return {}
        if self._draw is None and self._skipped_data.due:
            raise DataLoopError(
                f"{SETTING} drops data before step {self._manager.current_step() + 1}, but that step has drawn no batch"
                f" from the loader {self._name!r}: name a step that draws from every loader"
            )
        return self._positions_after(self._draw) if self._draw else {}

    def step_ended(self) -> None:
        """See ``DataOfSteps``."""
        self._held.release()
        if self._draw is not None:
            self._ended = self._draw
            self._draw = None
        if self._phase.steps and self._phase.steps < (self._least_steps or 0):
            self._begun[self._unfinished] = self._manager.current_step()

    # --- for subclasses ---

    def _draws(self) -> Iterator[Draw]:
        """Begin the remaining steps of the epoch. The same draw is yielded again until its step has ended.

        Raises:
            DataLoopError: the loop of a job that resumes from a checkpoint starts at an earlier epoch.
            ValueError: the committed position belongs to other data.
        """
        self._announced = None
        if self._yields_nothing:
            self._restore_held()  # The checkpoint includes the epoch's opening code.
            self._release_held()
            return
        self._settle()
        if self._draw is not None and any(part.has_inputs() for part in self._manager.attached):
            raise self._too_many()
        self._draw = None
        epoch = self._loop_epoch
        if not self._manager.started and self.epoch > epoch:
            raise DataLoopError(
                f"the checkpoint is in epoch {self.epoch}, but the loop starts at epoch {epoch}: write the loop as "
                "`for epoch in loader.epochs(n)`"
            )
        if (unclosed := self._unclosed_epoch()) is not None:
            text = (
                f"the checkpoint was saved before the code that follows the batches of epoch {unclosed}, and this loop skips "
                "that code. To run it, write the loop as `for epoch in loader.epochs(n)`"
            )
            logger.warning("%s", text)
            # The script may have no such code.
            reservation = Reservation(
                Code.EPOCH_END_SKIPPED, "the end of an epoch was skipped when the job resumed", is_guess=True
            )
            job_of(self._manager).events.warn(text, reservation)
        while (draw := self._draw or self._start_draw(epoch)) is not None:
            self._begun[self._inside] = epoch
            self._phase.steps = 0
            try:
                yield draw
                if steps := self._phase.steps:
                    self._least_steps = min(self._least_steps or steps, steps)
            finally:
                self._begun[self._inside] = -1
                self._phase.steps = None

    @abstractmethod
    def _fit_step(self) -> None:
        """Prepare the running step for the script's loop. This may start the step over."""

    def _locate(self) -> None:
        """Begin a step if the run's position is unknown. Otherwise the script's next code runs between steps."""
        if (last := self._manager.last_outcome) is None or last.refused:
            self._begin_step()

    def _is_complete(self, draw: Draw) -> bool:
        return draw.ends_epoch or draw.count == self.accumulate

    def _positions_after(self, draw: Draw) -> dict[str, int]:
        count = self.accumulate if draw.ends_epoch else draw.count  # Longer loaders take that many.
        return self._source.positions_after(draw.start, count, draw.ends_epoch)

    def _position(self) -> int:
        return self._source.readable(max(self._committed(), self._loop_epoch * self._source.period))

    def _too_many(self) -> DataLoopError:
        return DataLoopError(
            f"a batch was drawn before the previous step ended (accumulate={self.accumulate}). For gradient accumulation, "
            "pass accumulate=N and step the optimizer whenever loader.ends_step is True. Prefetch only in the loader's "
            "workers, and evaluate with an ordinary DataLoader"
        )

    # --- internals ---

    @property
    def _inside(self) -> str:
        """Key in ``RankRecord.epochs`` for the epoch whose batch loop is running, or -1."""
        return f"{self._source.name}, inside"

    @property
    def _unfinished(self) -> str:
        """Key in ``RankRecord.epochs`` for the last step after which the loop had further steps to take for its batch."""
        return f"{self._name}: unfinished batch"

    def _report_unfinished_batch(self) -> None:
        """Call at a draw. Report if this process begins from a state that was saved between the steps of one batch."""
        manager = self._manager
        step = manager.current_step()
        if manager.last_outcome is None and self._begun.get(self._unfinished) == step:
            job_of(manager).events.warn(
                f"the state of step {step} was saved between the steps of one batch, and the loop continues with the next "
                "batch. To train the missing steps, resume from a checkpoint that was saved after a batch's last step",
                Reservation(Code.SHORT_STEPS, "a batch lacks its last steps since the job resumed"),
            )

    def _announce(self, epoch: int) -> Iterator[int]:
        self._announced = epoch
        try:
            yield epoch
        finally:
            self._announced = None

    def _committed(self) -> int:
        # A step asks many times, and ``Manager.positions`` makes a copy.
        source = self._source
        position = source.committed(job_of(self._manager).step.data.positions)
        # Skipped data counts as committed, so that the next step begins after it, possibly in the next epoch.
        for _ in range(self._skipped_data.due):
            start = source.readable(position)
            ends_epoch = source.batches_before(start) + self.accumulate >= (source.batches or math.inf)
            position = source.committed(source.positions_after(start, self.accumulate, ends_epoch))
        return position

    def _declare_skipping(self) -> None:
        """Tell the Manager whether ``_committed`` can pass over the data of steps."""
        source = self._source
        longest = max(map(len, self._skipped_data.planned.spans), default=0)
        obstacle = ""
        if source.is_stream or source.batches is None:
            obstacle = "a script's stream cannot be opened after a batch without reading that"
        elif longest * self.accumulate >= source.batches:
            obstacle = "as many consecutive steps could leave out a whole epoch"
        self._skipped_data.declare(obstacle)

    def _restore_held(self) -> None:
        self._held.restore(self._manager.state)
        self._attributes.restore()

    def _release_held(self) -> None:
        self._held.release()
        self._attributes.release()

    def _unclosed_epoch(self) -> int | None:
        """Return the epoch of a loaded checkpoint that has all its batches, but not its closing code. Otherwise None."""
        epoch = self._begun.get(self._inside, -1)
        end = (epoch + 1) * self._source.period
        complete = epoch >= 0 and (
            self._committed() == end or (self._skipped_data.due and self._committed() > end)
        )
        return epoch if complete and not self._manager.started else None

    def _close(self, epoch: int, last: bool) -> Iterator[int]:
        """Yield ``epoch`` without batches. No step begins, so its closing code sees the checkpoint's state."""
        logger.warning(
            "the checkpoint was saved after the last batch of epoch %d, so that epoch now runs without batches, to reach "
            "the code after its batch loop. To skip that code, loop over loader.epochs(n, start=loader.epoch)",
            epoch,
        )
        if script_state := job_of(self._manager).parts.find(ScriptState):
            script_state.register(())  # Schedulers are otherwise registered at the first step.
        self._held.hold(self._manager.state)
        self._yields_nothing = True
        self._held.repeats_epoch_end = not last
        try:
            yield from self._announce(epoch)
        finally:
            self._yields_nothing = self._held.repeats_epoch_end = False
            self._release_held()

    def _begin_step(self) -> None:
        """Begin a step, which tells a restarted group the run's position. The script may still be setting up."""
        manager = self._manager
        own = self._source.name
        # A script without the wrappers has registered its optimizer. If it drew first, a restart would cost a step.
        if manager.started or manager.attached or manager.state.optimizers():
            data = job_of(manager).step.data
            before = dict(data.positions) if manager.started else {}
            manager.ensure_step()
            self._fit_step()
            if data.positions != before:
                self._held.hold(manager.state)
        for name in manager.positions:
            if name.startswith(f"{self._name}: ") and name != own:
                raise ValueError(
                    f"the run has a data position for {name!r}, but this loader reads {own!r}. Use the same dataset "
                    "length and seed in all groups and when resuming, or pass another name= to start the data over"
                )

    def _start_draw(self, epoch: int) -> Draw | None:
        """Begin the next step of ``epoch``. Return None if that epoch is over."""
        self._settle()
        if not self._was_cut_off and self._is_cut_off():
            self._was_cut_off = True  # A loop that tries another epoch is stopped when its step begins.
            return None
        if self._loop_epoch > epoch:
            return None  # No step begins, so the script's end-of-epoch code runs before peers read the state.
        held = self._held
        name = self._source.name
        was_open = self._manager.in_step
        if not was_open:
            self._begun[name] = epoch
        self._begin_step()
        if self.epoch > epoch:
            if self._counts_epochs and not epoch:
                logger.warning(
                    "the run is in epoch %d, so the loader yields nothing for earlier epochs. That is correct only if the "
                    "loop counts epochs from 0. Prefer `for epoch in loader.epochs(n)`",
                    self.epoch,
                )
            self._loop_epoch = epoch + 1
            return None
        self._report_unfinished_batch()
        start = self._position()
        if self._source.batches_before(start) or self._begun.get(name, -1) >= epoch:
            self._restore_held()
        self._release_held()
        self._begun[name] = epoch
        if was_open:
            self._attributes.keep_boundary()
            for renew in held.renewals:
                renew()
        self._draw = Draw(self._committed(), start, start)
        return self._draw

    def _settle(self) -> None:
        """Check the step that has ended, and move on to the next epoch if that step has completed one."""
        draw = self._ended
        outcome = self._manager.last_outcome
        self._ended = None
        if draw is None or outcome is None:
            return
        if not self._is_complete(draw):
            raise DataLoopError(
                f"a step ended after {draw.count} of its {self.accumulate} batches (accumulate={self.accumulate}): run "
                "the backward in no_sync() and do not step the optimizer until loader.ends_step is True"
            )
        if outcome.refused or (committed := self._committed()) == draw.committed:
            return
        name = self._source.name
        here = self._positions_after(draw)[name]
        elsewhere = self._manager.positions.get(name)
        if here == elsewhere:
            self._loop_epoch = max(self._loop_epoch, committed // self._source.period)
        elif outcome.contributed and not self._warned_of_mismatch:
            self._warned_of_mismatch = True
            text = (
                f"the groups read {name!r} at different positions ({here} here, {elsewhere} elsewhere), so "
                "samples are repeated or skipped: use the same batch_size, accumulate and epochs in all groups"
            )
            logger.warning("%s", text)
            reservation = Reservation(Code.SAMPLES_LOST, "samples were repeated or skipped")
            job_of(self._manager).differences.report(reservation, text, is_trained=True)
