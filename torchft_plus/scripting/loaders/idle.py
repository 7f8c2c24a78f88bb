"""What a group without work reads: one batch to fill its steps, and as much of a stream as it needs to take over."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torchft_plus.core.data.sources.opening import Openings
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.scripting.loaders.loader_data import LoaderData
from torchft_plus.scripting.loaders.sources.function_source import FunctionSource


class IdleReading:
    """The reading of a spare, or of a group that is catching up.

    Args:
        data: the loader's data.
        follow_seed: makes the loader take the run's seed. It must precede each read.
    """

    def __init__(self, data: LoaderData, follow_seed: Callable[[], None]) -> None:
        self._data = data
        self._follow_seed = follow_seed
        self._manager = data.place.manager
        self._job = job_of(self._manager)
        self._filler_is_early = False
        """Its loader was built before this group had the run's state, so other groups may have another batch."""

    def prepare_filler(self) -> None:
        """A returning group's first steps have no work. It builds a loader for them before the others wait for it."""
        source = self._data.source
        if isinstance(source, FunctionSource) and self._job.group.from_leader(
            self._job.resuming.peers_hold_state
        ):
            source.prepare_first_batch(self._data.place.of(0))
            self._filler_is_early = True

    def filler(self) -> Any:
        """Return the first batch of virtual group 0. It is kept, so the caller must not change it.

        Raises:
            DataLoopError: there is no such batch.
        """
        data = self._data
        # An audit compares the groups' gradients of this batch.
        if self._filler_is_early and self._job.step.calls.audit_is_due:
            self._filler_is_early = False
            data.filler = []
            assert isinstance(data.source, FunctionSource)
            data.source.prepare_first_batch(data.place.of(0))
        if not data.filler:
            self._follow_seed()
            data.filler = self._read_first()
        if not data.filler:
            raise data.no_batch(0, 0)
        return data.filler[0]

    def stand_by(self, position: int, accumulate: int) -> None:
        """Close all readers, except for one that makes the group ready to take over at ``position``."""
        if (likely := self._likely_rank()) is None:
            self._data.keep([])
        elif self._manager.is_participating():  # Otherwise ``plan_seek`` may be reading.
            self._data.keep([likely])
            self._data.source.follow(position, _near(accumulate))

    def plan_seek(self, position: int, accumulate: int) -> Callable[[], None] | None:
        """See ``Reader``. ``position`` is the run's."""
        data = self._data
        likely = self._likely_rank()
        if likely is None or not self._job.status.is_catching_up:
            return None
        if data.source.batches_before(position) <= _near(accumulate):
            return None  # A pass must not begin before the script's code for the start of the epoch.
        self._follow_seed()
        self.filler()  # During the seek, the steps must not need the readers.
        data.cursors.keep()
        data.source.keep([likely])
        return data.source.plan_seek(likely, position, _near(accumulate))

    def _likely_rank(self) -> int | None:
        """Return the virtual rank to have open, if any. A returning group mostly gets its own."""
        place = self._data.place
        return self._data.fitting_source().likely_rank(place.home) if place.group is None else None

    def _read_first(self) -> list[Any]:
        data = self._data
        source = data.fitting_source()
        virtual_rank = data.place.of(0)
        if source.is_stream:
            with Openings(self._manager).awaited():
                return source.first_batch(virtual_rank)
        data.keep([])  # The loaders may share a dataset, whose epoch changes here.
        told = source.told_epochs.pop(0, 0)  # A restarted group does not know it.
        first = source.first_batch(virtual_rank)
        source.told_epochs[0] = told
        data.keep([])
        return first


def _near(accumulate: int) -> int:
    """Return the number of batches that a group may read and drop while the others wait."""
    return 16 + 2 * accumulate
