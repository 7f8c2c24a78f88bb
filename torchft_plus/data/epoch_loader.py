"""A data loader with a length and epochs, whose position all groups share."""

from __future__ import annotations

import logging
import random
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from torchft_plus.data.epoch_plan import EpochPlan
from torchft_plus.data.place import declare_fixed_split, rank_in_group
from torchft_plus.manager.job.place import group_in_run
from torchft_plus.manager.job.services import job_of
from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.outcome import RegistrationError

logger = logging.getLogger(__name__)

_LOADER_OPTIONS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)
_USE_STREAM = "for an iterable dataset, or batches of your own choice, use CommittedStream"


class DataLoopError(RegistrationError):
    """The loop does not take one step for each batch, or for each ``accumulate`` batches. The process exits with status 2."""


@dataclass(slots=True)
class _Draw:
    """The batches that were yielded for one step."""

    committed: int
    """The committed position when the first batch was drawn."""
    start: int
    end: int
    needed: int
    count: int = 0


class EpochDataLoader:
    """A replacement for ``DataLoader`` with ``DistributedSampler`` that splits each epoch over the ranks of all groups.

    Each rank gets the batches that torch gives the same rank of a DDP job of ``manager.data_world_size()`` ranks. All
    groups share one position, which advances with each committed step. So every epoch has ``len(loader)`` batches and
    ends after the same step in all groups, and a restarted group resumes at the run's epoch and batch. The batches of
    a group that is down or catching up are skipped in that epoch. Use ``CommittedDataLoader`` to train on every sample
    exactly once, in a varying number of steps.

    Drawing a batch begins a step. Use an ordinary ``DataLoader`` for evaluation.

    Example::

        loader = EpochDataLoader(manager, dataset, batch_size=32, num_workers=2)
        for epoch in loader.epochs(10):
            for inputs, targets in loader:
                optimizer.zero_grad()
                loss_fn(model(inputs), targets).backward()
                optimizer.step()

    Args:
        manager: this rank's Manager, before its first step.
        dataset: a dataset with a length and integer indices. Must be the same in every group.
        batch_size: samples per rank in a batch.
        shuffle: reshuffle in each epoch, with the seed ``seed + epoch``.
        seed: seed for shuffling. Must be the same on every rank of every group.
        drop_last: drop the last batch of an epoch if it is incomplete.
        pad: repeat up to ``data_world_size() - 1`` samples per epoch to give all ranks equally many, as torch does.
            False drops that many instead.
        accumulate: batches per step. The last step of an epoch takes the remainder; see ``ends_step``.
        sampler: orders the whole dataset in place of ``shuffle``, for example a ``WeightedRandomSampler``. Its
            ``generator`` and the global generators are seeded by epoch while it runs.
        name: distinguishes this loader's position if the script has several loaders.
        group, groups, rank, ranks: as in ``CommittedDataLoader``.
        options: passed to torch's ``DataLoader``: ``num_workers``, ``collate_fn``, ``pin_memory``, ...

    Raises:
        ValueError: an argument is invalid, or an epoch has no batch.
        TypeError: the dataset is iterable, or an option would choose the batches (``batch_sampler``, ``in_order``).
    """

    def __init__(
        self,
        manager: Manager,
        dataset: Any,
        batch_size: int = 1,
        shuffle: bool = True,
        *,
        seed: int = 0,
        drop_last: bool = False,
        pad: bool = True,
        accumulate: int = 1,
        sampler: Any = None,
        name: str = "data",
        group: int | None = None,
        groups: int | None = None,
        rank: int | None = None,
        ranks: int | None = None,
        **options: Any,
    ) -> None:
        for argument, value in (("batch_size", batch_size), ("accumulate", accumulate)):
            if value < 1:
                raise ValueError(f"{argument} is {value}: it must be at least 1")
        if isinstance(dataset, IterableDataset) or "batch_sampler" in options or "in_order" in options:
            raise TypeError(f"EpochDataLoader chooses the batches of a map-style dataset: {_USE_STREAM}")
        if hasattr(sampler, "num_replicas"):
            raise TypeError(
                f"sampler is a {type(sampler).__name__}, which splits the data by rank. EpochDataLoader does that itself: "
                "pass a sampler of the whole dataset, or none"
            )
        group, self._groups = group_in_run(group, groups, manager.replica_id())
        advice = "stop the run at a checkpoint, and resume it with another launch.replicas"
        declare_fixed_split(manager.events, "EpochDataLoader", self._groups, advice)
        rank, ranks = rank_in_group(rank, ranks)
        samples = len(dataset if sampler is None else sampler)
        self._plan = EpochPlan(samples, self._groups * ranks, batch_size, drop_last, pad)
        if not samples or not len(self):
            raise ValueError(
                f"{samples} samples give no batch of {batch_size} on each of {self._plan.ranks} ranks: use more data, "
                "a smaller batch_size, or drop_last=False"
            )
        self.dataset, self.batch_size, self.drop_last = dataset, batch_size, drop_last
        self.accumulate = accumulate
        self._manager, self._rank, self._logs = manager, group * ranks + rank, rank == 0
        self._shuffle, self._seed, self._sampler = shuffle, seed, sampler
        self._family = f"{name}: "
        order = f"seed {seed}" if shuffle or sampler is not None else "in order"
        self._name = f"{name}: all groups, {samples} samples, {order}"
        self._inside = f"{self._name}, inside"
        """Key in ``HeldValues.begun`` for the epoch whose batch loop is running, or -1."""
        self._yields_nothing = False
        self._indices = _Indices()
        # torch's loader draws a seed for its workers. Keep that draw off the default generator, which the model uses.
        self._generator = torch.Generator()
        options.setdefault("generator", self._generator)
        self._loader: Any = DataLoader(dataset, batch_sampler=self._indices, **options)
        self._loop_epoch = 0
        """The epoch that the script's loop is in, or is about to begin."""
        self._counts_epochs = True
        """The script does not set the epoch, so iterations are counted from 0."""
        self._draw: _Draw | None = None
        """The draw of the running step."""
        self._ended: _Draw | None = None
        """The draw of the last step, until ``_settle`` has seen the outcome."""
        self._absent = 0
        self._warned_of_mismatch = False
        manager.follow(self)
        self._held = job_of(manager).held_values.register(manager.state)

    @classmethod
    def from_loader(cls, manager: Manager, loader: DataLoader[Any], **options: Any) -> EpochDataLoader:
        """Return a loader with the dataset, batch size, sampler settings and worker options of a torch ``DataLoader``.

        Args:
            manager: this rank's Manager, before its first step.
            loader: the loader to replace. It is not modified.
            options: arguments of ``EpochDataLoader`` that override those of ``loader``, such as ``accumulate``.

        Raises:
            TypeError: ``loader`` has an iterable dataset, its own ``batch_sampler`` or ``__iter__``, or no batch size.
        """
        if type(loader.batch_sampler) is not BatchSampler or type(loader).__iter__ is not DataLoader.__iter__:
            raise TypeError(
                f"this {type(loader).__name__} has no batch_size, or its own batch_sampler or __iter__: {_USE_STREAM}"
            )
        batches: Any = loader.batch_sampler
        sampler: Any = batches.sampler
        taken = {option: getattr(loader, option) for option in _LOADER_OPTIONS}
        taken |= {"batch_size": batches.batch_size, "drop_last": batches.drop_last}
        dataset: Any = loader.dataset
        if isinstance(dataset, IterableDataset):
            return cls(manager, dataset)
        if getattr(type(sampler), "__iter__", None) is DistributedSampler.__iter__:
            taken |= {"shuffle": sampler.shuffle, "seed": sampler.seed, "pad": not sampler.drop_last}
            # With tensor parallelism the script has named the data-parallel ranks of its group.
            if sampler.num_replicas < rank_in_group(None, None)[1] and not hasattr(sampler, "global_rank"):
                taken |= {"rank": sampler.rank, "ranks": sampler.num_replicas}
        elif type(sampler) is SequentialSampler and len(sampler) == len(dataset):
            taken["shuffle"] = False
        elif type(sampler) is not RandomSampler or sampler.replacement or len(sampler) != len(dataset):
            taken["sampler"] = sampler
        return cls(manager, dataset, **(taken | options))

    # --- for the training loop ---

    def __len__(self) -> int:
        """Return the number of batches in a whole epoch."""
        return self._plan.batches_left(0)

    @property
    def steps_per_epoch(self) -> int:
        """Number of steps in a whole epoch."""
        return -(-len(self) // self.accumulate)

    @property
    def epoch(self) -> int:
        """Epoch of the next uncommitted batch, from 0. A restarted group knows it once its first step has begun."""
        return self._position() // self._plan.samples

    @property
    def batches_done(self) -> int:
        """Batches of ``epoch`` that are committed or were yielded for the running step.

        Use it in place of ``enumerate(loader)``, which counts from 0 in a group that restarts within an epoch.
        """
        drawn = self._draw.count if self._draw else 0
        return len(self) - self._plan.batches_left(self._position()) + drawn

    @property
    def ends_step(self) -> bool:
        """Whether the batch that was yielded last is the last of its step. Run the others in ``no_sync()``."""
        return self._draw is None or self._draw.count == self._draw.needed

    @property
    def sampler(self) -> EpochDataLoader:
        """The loader itself, so that ``loader.sampler.set_epoch(epoch)`` works."""
        return self

    def set_epoch(self, epoch: int) -> None:
        """Name the epoch of the next iteration. That iteration is empty if the run is already in a later epoch."""
        self._settle()
        self._loop_epoch, self._counts_epochs = max(self._loop_epoch, epoch), False

    def epochs(self, stop: int, *, start: int = 0) -> Iterator[int]:
        """Yield the run's epochs below ``stop``. In a restarted or resumed group, the first is the run's current one.

        If a checkpoint was saved within the batch loop, after an epoch's last batch, that epoch comes first and has no
        batches, so that the code after its batch loop still runs.

        Args:
            stop: the number of epochs of the whole run.
            start: the first epoch, if the script has loaded a checkpoint of its own that has no data position.
        """
        self.set_epoch(start)
        if (unclosed := self._unclosed_epoch()) is not None and start <= unclosed < stop:
            yield from self._close(unclosed, last=unclosed + 1 == stop)
        self._held.begun[self._inside] = -1
        while self.epoch < stop:
            if (last := self._manager.last_outcome) is None or last.refused:
                self._begin_step()  # Otherwise the position is known, and the epoch's opening code runs between steps.
            if (epoch := self.epoch) >= stop:
                return
            self._held.restore(self._manager.state)
            self.set_epoch(epoch)
            yield epoch
            self._held.begun[self._inside] = -1
            self.set_epoch(epoch + 1)

    def __iter__(self) -> Iterator[Any]:
        """Yield the remaining batches of the epoch. A batch that no step has used, such as a peek, is yielded again.

        Raises:
            DataLoopError: a step took more or fewer batches than ``accumulate``, or the loop of a job that resumes from
                a checkpoint starts at an earlier epoch.
            ValueError: the committed position belongs to a different dataset length or seed.
        """
        if self._yields_nothing:
            self._held.restore(self._manager.state)  # The checkpoint includes the epoch's opening code.
            self._held.release()
            return
        self._settle()
        if self._draw is not None and any(part.has_inputs() for part in self._manager.attached):
            raise self._too_many()
        self._draw = None
        epoch, reader, reader_at = self._loop_epoch, iter(()), -1
        if not self._manager.started and self.epoch > epoch:
            raise DataLoopError(
                f"the checkpoint is in epoch {self.epoch}, but the loop starts at epoch {epoch}: write the loop as "
                "`for epoch in loader.epochs(n)`"
            )
        if (unclosed := self._unclosed_epoch()) is not None:
            logger.warning(
                "the checkpoint was saved before the code that follows the batches of epoch %d, and this loop skips that "
                "code. To run it, write the loop as `for epoch in loader.epochs(n)`",
                unclosed,
            )
        while (draw := self._draw or self._start_draw(epoch)) is not None:
            if draw.count == draw.needed:
                raise self._too_many()
            if reader_at != draw.end:
                reader = self._read(draw.end)
            batch = next(reader)
            draw.end = reader_at = self._plan.after_batch(draw.end)
            draw.count += 1
            self._held.begun[self._inside] = epoch
            try:
                yield batch
            finally:
                self._held.begun[self._inside] = -1

    # --- for the Manager (DataOfSteps) ---

    def abstention(self) -> str | None:
        """See ``DataOfSteps``."""
        if self._draw is None or self._draw.committed == self._committed():
            return None
        return f"the batch was drawn at position {self._draw.start}, but the run is at {self._committed()}"

    def positions(self) -> dict[str, int]:
        """See ``DataOfSteps``."""
        return {self._name: self._draw.end} if self._draw and self._manager.is_participating() else {}

    def step_ended(self) -> None:
        """See ``DataOfSteps``."""
        self._held.release()
        if self._draw is not None:
            self._ended, self._draw = self._draw, None

    # --- internals ---

    def _committed(self) -> int:
        return self._manager.positions.get(self._name, 0)

    def _position(self) -> int:
        return self._plan.first_readable(max(self._committed(), self._loop_epoch * self._plan.samples))

    def _unclosed_epoch(self) -> int | None:
        """Return the epoch of a loaded checkpoint that has all its batches, but not its closing code. Otherwise None."""
        epoch = self._held.begun.get(self._inside, -1)
        complete = epoch >= 0 and self._committed() == (epoch + 1) * self._plan.samples
        return epoch if complete and not self._manager.started else None

    def _close(self, epoch: int, last: bool) -> Iterator[int]:
        """Yield ``epoch`` without batches. No step begins, so its closing code sees the checkpoint's state."""
        logger.warning(
            "the checkpoint was saved after the last batch of epoch %d, so that epoch now runs without batches, to reach "
            "the code after its batch loop. To skip that code, loop over loader.epochs(n, start=loader.epoch)",
            epoch,
        )
        if script_state := getattr(self._manager, "script_state", None):
            script_state.register(())  # Schedulers are otherwise registered at the first step.
        self._held.hold(self._manager.state)
        self._yields_nothing, self._held.repeats_epoch_end = True, not last
        try:
            yield epoch
        finally:
            self._yields_nothing = self._held.repeats_epoch_end = False
            self._held.release()

    def _begin_step(self) -> None:
        """Begin a step, which tells a restarted group the run's position. The script may still be setting up."""
        manager = self._manager
        if not manager.in_step and (manager.started or manager.attached):
            before = manager.positions if manager.started else {}
            manager.start_step()
            if manager.positions != before:
                self._held.hold(manager.state)
        for name in manager.positions:
            if name.startswith(self._family) and name != self._name:
                raise ValueError(
                    f"the run has a data position for {name!r}, but this loader reads {self._name!r}. Use the same dataset "
                    "length and seed in all groups and when resuming, or pass another name= to start the data over"
                )

    def _start_draw(self, epoch: int) -> _Draw | None:
        """Begin the next step of ``epoch``. Return None if that epoch is over."""
        self._settle()
        if self._loop_epoch > epoch:
            return None  # No step begins, so the script's end-of-epoch code runs before peers read the state.
        held = self._held
        if not self._manager.in_step:
            held.begun[self._name] = epoch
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
        if self.batches_done or held.begun.get(self._name, -1) >= epoch:
            held.restore(self._manager.state)
        held.release()
        held.begun[self._name] = epoch
        start = self._position()
        needed = min(self.accumulate, self._plan.batches_left(start))
        self._draw = _Draw(self._committed(), start, start, needed)
        return self._draw

    def _settle(self) -> None:
        """Check the step that has ended, and move on to the next epoch if that step has completed one."""
        draw, outcome, self._ended = self._ended, self._manager.last_outcome, None
        if draw is None or outcome is None:
            return
        if draw.count < draw.needed:
            raise DataLoopError(
                f"a step ended after {draw.count} of its {draw.needed} batches (accumulate={self.accumulate}): run the "
                "backward in no_sync() and do not step the optimizer until loader.ends_step is True"
            )
        if outcome.refused or (committed := self._committed()) == draw.committed:
            return
        if committed == draw.end:
            self._loop_epoch = max(self._loop_epoch, committed // self._plan.samples)
        elif outcome.contributed and not self._warned_of_mismatch:
            self._warned_of_mismatch = True
            text = (
                f"the groups read {self._name!r} at different positions ({draw.end} here, {committed} elsewhere), so "
                "samples are repeated or skipped: use the same batch_size, accumulate and epochs in all groups"
            )
            logger.warning("%s", text)
            self._manager.events.emit("warning", text=text)
        absent = max(0, self._groups - outcome.contributors)
        if absent != self._absent and self._logs:
            text = f"from step {outcome.head.step} on, " + (
                f"the batches of {absent} of {self._groups} groups are skipped because those groups do not contribute"
                if absent
                else "no batches are skipped any more"
            )
            logger.log(logging.WARNING if absent else logging.INFO, "%s", text)
        if absent and self._logs:
            self._manager.events.emit("batches_skipped", step=outcome.head.step, groups=absent)
        self._absent = absent

    def _too_many(self) -> DataLoopError:
        return DataLoopError(
            f"a batch was drawn before the previous step ended (accumulate={self.accumulate}). For gradient accumulation, "
            "pass accumulate=N and step the optimizer whenever loader.ends_step is True. Prefetch only in the loader's "
            "workers, and evaluate with an ordinary DataLoader"
        )

    def _read(self, position: int) -> Iterator[Any]:
        order = self._order(position // self._plan.samples)
        self._indices.arguments = self._plan, order, position, self._rank
        self._generator.manual_seed(
            xxhash.xxh3_64_intdigest(f"{self._seed} {position} {self._rank}".encode())
        )
        return iter(self._loader)

    def _order(self, epoch: int) -> torch.Tensor:
        if self._sampler is not None:
            order = _sample(self._sampler, self._seed + epoch, epoch)
            if len(order) != self._plan.samples:
                raise ValueError(
                    f"the sampler yields {len(order)} indices in epoch {epoch}, but its length was {self._plan.samples}"
                )
            return order
        if not self._shuffle:
            return torch.arange(self._plan.samples)
        return torch.randperm(self._plan.samples, generator=torch.Generator().manual_seed(self._seed + epoch))


class _Indices:
    """The ``batch_sampler`` of the inner loader, which is reused so that persistent workers stay alive."""

    arguments: tuple[EpochPlan, torch.Tensor, int, int]

    def __iter__(self) -> Iterator[list[int]]:
        return EpochPlan.batches(*self.arguments)


def _sample(sampler: Any, seed: int, epoch: int) -> torch.Tensor:
    """Return the sampler's indices for ``epoch``, drawn so that they are the same in every process."""
    if hasattr(sampler, "set_epoch"):
        sampler.set_epoch(epoch)
    if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
        generator.manual_seed(seed)
    python_state, numpy_state, torch_state = random.getstate(), np.random.get_state(), torch.get_rng_state()
    try:
        random.seed(seed)
        np.random.seed(seed % 2**32)
        torch.default_generator.manual_seed(seed)
        return torch.tensor([int(index) for index in sampler], dtype=torch.int64)
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        torch.set_rng_state(torch_state)
