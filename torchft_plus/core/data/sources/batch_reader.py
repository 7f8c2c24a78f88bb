"""Where the micro-batches of a constant batch come from: a front end's ``BatchReader``, and the ``BatchFeed`` that calls it."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Mapping
from contextlib import contextmanager

from torchft_plus.core.data.randomness.seeding import generators_kept, host_states, seed_all, seed_of
from torchft_plus.core.data.sources.background_opener import BackgroundOpener
from torchft_plus.core.data.sources.opening import Openings
from torchft_plus.core.manager.job.bad_batches import BatchPlace, on_batch
from torchft_plus.core.manager.job.run_record import CONSTANT_BATCH_SEED
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.job.skipped_data import SkippedData
from torchft_plus.core.manager.manager import Manager


class BatchReader[B](ABC):
    """Reads this rank's micro-batches of any virtual group. A front end implements this for its kind of data.

    A virtual group and a position in its data must give the same micro-batches in every group. All methods but
    ``open_ahead`` are called on the training thread.
    """

    opens_ahead: bool = False
    """Whether the data of a virtual group has to be opened. If so, implement ``open_ahead``.

    The other groups then wait for the first ``load`` of a virtual group, and that is retried if it fails.
    """

    prepares: bool = False
    """Whether opening can be told from reading. If so, implement ``prepare``, which is retried instead of ``load``."""

    skips_by_position: bool = False
    """Whether skipped data is passed over by advancing the positions. Otherwise the reader must drop it by itself."""

    @abstractmethod
    def load(self, virtual_group: int, position: int, micro_batches: int) -> list[B]:
        """Return that many consecutive micro-batches of ``virtual_group``, from ``position`` on."""

    @property
    def reads_ahead(self) -> bool:
        """Whether the running step should read the next one's micro-batches. If so, implement ``read_ahead``."""
        return False

    def read_ahead(self, virtual_group: int, micro_batches: int) -> None:
        """Have that many micro-batches ready that follow the last ``load`` of ``virtual_group``. Keep an error for ``load``."""
        raise NotImplementedError

    def open_ahead(self, virtual_group: int, position: int) -> None:
        """Open the data of a virtual group that another group still holds, at about ``position``.

        It is called on a helper thread, possibly several times, and must not use collectives. ``load`` is not called for
        that virtual group meanwhile.
        """
        raise NotImplementedError

    def prepare(self, virtual_group: int, position: int) -> None:
        """Pass over the data before ``position``, which the run has already read. Leave nothing half open after an error."""
        raise NotImplementedError

    def needs_seed(self, virtual_group: int) -> bool:
        """Return False if the reading of ``virtual_group`` should see the global generators as the script has left them."""
        return True

    def is_repeatable(self) -> bool:
        """Return False if two healthy processes may read different batches at one position, as with an unseeded shuffle."""
        return True


class BatchFeed[B]:
    """Calls a ``BatchReader`` for the steps of one rank. It opens data ahead, retries, and seeds the global generators.

    Args:
        manager: this rank's Manager.
        reader: reads the micro-batches.
        stride: how far one micro-batch advances the position of its virtual group.
        reading_seed_rank: ranks with the same number draw the same random numbers while they read.
        model_seed_rank: ranks with the same number draw the same random numbers in the forward.
        virtual_rank: returns the rank of the stock job that this rank acts as for a virtual group.
    """

    def __init__(
        self,
        manager: Manager,
        reader: BatchReader[B],
        stride: int,
        reading_seed_rank: int,
        model_seed_rank: int,
        virtual_rank: Callable[[int], int],
    ) -> None:
        self._virtual_rank = virtual_rank
        self._manager = manager
        self._calls = job_of(manager).step.calls
        self._reader = reader
        self._stride = stride
        self._reading_seed_rank = reading_seed_rank
        self._model_seed_rank = model_seed_rank
        self._openings = Openings(manager)
        self.opener = BackgroundOpener(
            reader.open_ahead if reader.opens_ahead else None, stride, self._openings
        )
        self._starts: Mapping[str, int] = {}
        """The committed positions when the running step began."""
        self._skipped = 0
        """How many micro-batches of each virtual group the running step passes over, before its own."""
        self._last_read: dict[int, tuple[int, int]] = {}
        """Where the last accumulation of each virtual group began and ended. It is the same on all ranks of the group."""
        self._forwards = 0
        self._draws_on_host = False
        """A forward was seen to use a generator from which a loader that opens in the background may draw too."""

    def begin_step(self) -> None:
        """Make the committed positions those from which ``read`` reads."""
        self._starts = self._manager.positions
        if self._reader.skips_by_position:  # Such a reader has one micro-batch in a step.
            self._skipped = job_of(self._manager).parts.get(SkippedData).due

    def position(self, virtual_group: int, micro_batches: int = 0) -> int:
        """Return the position of ``virtual_group`` after that many of its micro-batches in the running step."""
        return self._starts.get(str(virtual_group), 0) + (self._skipped + micro_batches) * self._stride

    def place(self, virtual_group: int, micro_batches: int = 0) -> BatchPlace:
        """Like ``position``, for a message."""
        position = self.position(virtual_group, micro_batches)
        return BatchPlace(virtual_group, self._virtual_rank(virtual_group), position)

    # --- opening ---

    def keep_only(self, virtual_groups: Collection[int]) -> None:
        """Treat the data of all other virtual groups as closed, so that the other groups wait for their next ``read``."""
        self._last_read = {group: span for group, span in self._last_read.items() if group in virtual_groups}

    def open_ahead(self, virtual_groups: Collection[int]) -> list[int]:
        """Open the data of ``virtual_groups`` in the background, and return those that are ready."""
        return self.opener.advance(virtual_groups, self._starts)

    def await_opener(self, virtual_group: int) -> None:
        """Wait for the helper thread if it opens ``virtual_group``, or if it could take random numbers that a result depends on."""
        if virtual_group in self.opener.running:
            self.opener.wait()
        elif self._draws_on_host or self._calls.exact is not None or self._calls.proof is not None:
            self.opener.join()

    def open_in_step[T](self, read: Callable[[], T]) -> T:
        """Call ``read``, which opens further data, until it succeeds. The other groups wait. Call on all ranks."""
        self.opener.join()
        with self._others_waiting():
            return self._openings.retried(read)

    @contextmanager
    def _others_waiting(self) -> Generator[None]:
        with self._openings.awaited():
            yield
            # A rank that went ahead would wait in a collective, whose timeout ends the process.
            job_of(self._manager).group.exchange(None)

    # --- reading ---

    def read(self, virtual_group: int, micro_batches: int) -> list[B]:
        """Return the micro-batches that the running step takes from ``virtual_group``. Call ``await_opener`` first."""
        start = self.position(virtual_group)
        # The last read was of this step, or of the step before it.
        is_open = start in self._last_read.get(virtual_group, ())
        self._last_read[virtual_group] = (start, self.position(virtual_group, micro_batches))
        if is_open or not self._reader.opens_ahead:
            return self._load(virtual_group, start, micro_batches)
        with self._others_waiting():
            return self._open_and_load(virtual_group, start, micro_batches)

    def read_ahead(self, virtual_group: int, micro_batches: int, share: float) -> None:
        """Have this ``share`` of the next step's ``micro_batches`` read, if the reader does that. Call after ``read``."""
        if not self._reader.reads_ahead:
            return
        # A seed stands for a whole accumulation, so that is read at once.
        count = micro_batches if self._needs_seed(virtual_group) else math.ceil(share * micro_batches)
        with self._seeded(virtual_group, self.position(virtual_group, micro_batches)):
            self._reader.read_ahead(virtual_group, count)

    def _open_and_load(self, virtual_group: int, start: int, micro_batches: int) -> list[B]:
        if not self._reader.prepares:
            return self._openings.retried(lambda: self._load(virtual_group, start, micro_batches))
        # Only what another group has read before is retried. A new batch that fails would fail in the stock job too.
        if start:
            with self._seeded(virtual_group, 0):
                self._openings.retried(lambda: self._reader.prepare(virtual_group, start))
        return self._load(virtual_group, start, micro_batches)

    def _load(self, virtual_group: int, start: int, micro_batches: int) -> list[B]:
        with self._seeded(virtual_group, start), on_batch(lambda: self.place(virtual_group)):
            return self._reader.load(virtual_group, start, micro_batches)

    # --- random numbers ---

    def _needs_seed(self, virtual_group: int) -> bool:
        # Exact sums give the same result whichever group reads a batch, so they always need the seed.
        return self._reader.needs_seed(virtual_group) or self._calls.exact is not None

    @contextmanager
    def _seeded(self, virtual_group: int, position: int) -> Generator[None]:
        if self._needs_seed(virtual_group):
            with generators_kept():
                self._seed(virtual_group, position, self._reading_seed_rank)
                yield
        else:
            yield

    def seed_forward(self, virtual_group: int, position: int, purpose: str) -> None:
        """Seed the global generators for the forward of the micro-batch at ``position``."""
        self._seed(virtual_group, position, self._model_seed_rank, purpose)

    def _seed(self, *parts: int | str) -> None:
        # A run that began without a seed of its own keeps its random numbers.
        of_run = job_of(self._manager).record.get(CONSTANT_BATCH_SEED)
        seed_all(seed_of(*parts) if of_run is None else seed_of(*parts, of_run))

    def watch_forward[T](self, forward: Callable[[], T]) -> T:
        """Call ``forward``, and record for ``await_opener`` whether it draws from the host's generators."""
        self._forwards += 1
        # Comparing the generators takes time, so only forwards 1, 2, 4, 8 and so on are watched.
        is_due = self._forwards.bit_count() == 1
        if not is_due or self._draws_on_host or self.opener.running:
            return forward()
        before = host_states()
        result = forward()
        self._draws_on_host = before != host_states()
        return result
