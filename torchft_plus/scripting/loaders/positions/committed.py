"""Batches whose data position is committed together with the step that trained on them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol

import torch
from torch.utils._pytree import tree_leaves, tree_map

from lighthouse.common.events import EventLog
from torchft_plus.core.data.sources.closing import close_with
from torchft_plus.core.manager.training.readers import Reader, ReaderState
from torchft_plus.core.manager.training.step_data import DataOfSteps, LoopPhase
from torchft_plus.scripting.loaders.sources.source import BatchSource, Cursors

logger = logging.getLogger(__name__)


class OwnShares(BatchSource, Protocol):
    """A source whose data is split among virtual groups. Its readers continue from epoch to epoch, until the data ends."""

    def is_over(self, group: int, position: int) -> bool:
        """Return whether virtual group ``group`` has no samples after ``position``."""
        ...


class FollowedManager(Protocol):
    """The part of the Manager's interface that ``CommittedData`` uses."""

    events: EventLog

    def follow(self, data: DataOfSteps) -> None:
        """Commit the positions of ``data`` with every step."""
        ...

    def add_reader(self, reader: Reader) -> None:
        """Move ``reader`` to its position while this group is catching up."""
        ...

    @property
    def reader_states(self) -> dict[str, list[Any]]:
        """Reader states as of the last committed step, as ``{name: [position, JSON]}``."""
        ...

    @property
    def positions(self) -> dict[str, int]:
        """Data positions as of the last committed step."""
        ...


@dataclass(slots=True)
class _Draw:
    """The batches drawn for one step."""

    virtual_group: int
    start: int
    end: int
    batches: list[Any]
    versions: list[int]
    """Version counters of the batches' tensors. Tensors that the loop modified in place must not be reused."""
    filler: bool = False

    def is_intact(self) -> bool:
        return self.versions == _versions(self.batches)


class CommittedData:
    """Yield the batches of each step, and repeat those that were not committed.

    Each draw (call of ``next``) is one step. It takes the virtual group's position from the Manager, so only commits advance
    the data. After a refused step, a step that did not count because this group was catching up, or a restart, the draw
    starts at the committed position. If the state arrives between a draw and the start of its step, the draw may be
    from the wrong position; this group then abstains from that step.

    A group whose data is finished repeats its last batch with weight 0 until all are done.

    Args:
        manager: this rank's Manager, before its first step.
        names: names of the positions of all groups, in group order.
        family: prefix of all position names of this data, however it is split.
        group: index of this group.
        source: reads the virtual groups.
        accumulate: for gradient accumulation, yield lists of up to this many batches. The last list of an epoch may be
            shorter. With None, yield single batches.
    """

    def __init__(
        self,
        manager: FollowedManager,
        names: list[str],
        family: str,
        group: int,
        source: OwnShares,
        accumulate: int | None,
    ) -> None:
        if accumulate is not None and accumulate < 1:
            raise ValueError(f"accumulate is {accumulate}: it must be at least 1, or None for single batches")
        self._manager = manager
        self._names = names
        self._family = family
        self._group = group
        self._source = source
        self._accumulate = accumulate
        self._cursors = Cursors(source, spans_epochs=True)
        self._phase = LoopPhase()
        self._draw: _Draw | None = None
        """The draw of the running step."""
        self._last: _Draw | None = None
        """The draw of the previous step."""
        self._logged_waiting = False
        self._stand_in: _Draw | None = None
        """Filler for the steps that run while another thread seeks."""
        self._ahead: _Draw | None = None
        """The draw that the seeking thread read at its target position."""
        manager.follow(self)
        manager.add_reader(self)
        close_with(manager, self.close)

    # --- for the training loop -----------------------------------------------------------------------------------------

    @property
    def position(self) -> int:
        """Position in this group's data, as of the last committed step."""
        return self._place(self._manager.positions)[1]

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        """Return the batch, or list of batches, for the next step.

        A group that finishes its data early repeats its last batch without contributing, until all virtual groups are
        finished. The iteration then ends after the same step in every group.

        Raises:
            StopIteration: all virtual groups are finished.
            RuntimeError: the step of the previous batch has not ended.
            ValueError: the committed positions belong to a different split of the data.
        """
        if self._draw is not None:
            raise RuntimeError(
                "a second batch was drawn in one step: the first would be committed without being trained on."
                " Draw once per step (accumulate=N gives N batches at once), and prefetch only in the dataset or the"
                " loader's workers"
            )
        positions = self._manager.positions
        self._refuse_other_splits(positions)
        place = self._place(positions)
        if (stand_in := self._stand_in) is not None:
            self._draw = stand_in
        elif self._source.is_over(*place):
            self._draw = self._fill(place[0], positions)
        else:
            self._draw = self._retry(place) or self._read(*place)
        self._phase.steps = 0
        # Copy the containers, so that a loop that pops or replaces an entry does not change the saved draw.
        given = tree_map(lambda leaf: leaf, self._draw.batches)
        return given[0] if self._accumulate is None else given

    def close(self) -> None:
        """Stop reading, and shut down the worker processes. The Manager's ``shutdown`` calls this."""
        self._cursors.keep()

    # --- for the Manager (DataOfSteps) ---------------------------------------------------------------------------------

    def abstention(self) -> str | None:
        """See ``DataOfSteps``."""
        draw = self._draw
        if draw is None:
            return None
        if draw.filler:
            return f"the data {self._names[draw.virtual_group]!r} is finished, or its reader is still seeking"
        virtual_group, position = self._place(self._manager.positions)
        if draw.virtual_group != virtual_group:
            return f"the batch was drawn from virtual group {draw.virtual_group}, but this group now reads {virtual_group}"
        if draw.start != position:
            return f"the batch was drawn at position {draw.start}, but the committed position is {position}"
        return None

    def positions(self) -> Mapping[str, int]:
        """See ``DataOfSteps``."""
        return (
            {}
            if self._draw is None or self._draw.filler
            else {self._names[self._draw.virtual_group]: self._draw.end}
        )

    def step_ended(self) -> None:
        """See ``DataOfSteps``."""
        if self._draw is not None:
            self._last = self._draw
            self._draw = None

    def plan_seek(self) -> Callable[[], None] | None:
        """See ``Reader``."""
        place = self._place(self._manager.positions)
        held = self._ahead or self._draw or self._last
        if self._source.is_over(*place) or (
            held and not held.filler and (held.virtual_group, held.start) == place
        ):
            return None
        self._stand_in = held and replace(held, filler=True)

        def seek() -> None:
            self._ahead = self._read(*place)
            self._stand_in = None

        return seek

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``; data that can seek needs none."""
        return {}

    # --- internals ---------------------------------------------------------------------------------------------------

    def _place(self, positions: Mapping[str, int]) -> tuple[int, int]:
        """Return the virtual group that this group reads next, and its committed position."""
        return self._group, positions.get(self._names[self._group], 0)

    def _retry(self, place: tuple[int, int]) -> _Draw | None:
        """Return the draw that was read ahead or used in the previous step, if it is intact and starts at ``place``."""
        last = self._ahead or self._last
        self._last = None
        self._ahead = None
        if last is None or last.filler or (last.virtual_group, last.start) != place:
            return None
        return last if last.is_intact() else None

    def _read(self, virtual_group: int, position: int) -> _Draw:
        self._cursors.keep([virtual_group])
        if not (reads := self._cursors.take(virtual_group, position, self._accumulate or 1)):
            raise RuntimeError(
                f"the data of {self._names[virtual_group]!r} ended at position {position}: the dataset has become shorter"
            )
        batches = [read.batch for read in reads]
        return _Draw(virtual_group, position, reads[-1].end, batches, _versions(batches))

    def _fill(self, virtual_group: int, positions: Mapping[str, int]) -> _Draw:
        """Return a filler draw for a group that has finished its data. Raise StopIteration once all groups have."""
        left = [
            name
            for group, name in enumerate(self._names)
            if not self._source.is_over(group, positions.get(name, 0))
        ]
        if not left:
            self.close()
            self._phase.steps = None
            raise StopIteration
        if not self._logged_waiting:
            self._logged_waiting = True
            places = ", ".join(f"{name!r} at {positions.get(name, 0)}" for name in left)
            logger.info(
                "%r is finished, so this group contributes nothing until the remaining data is: %s",
                self._names[virtual_group],
                places,
            )
        last = self._last
        self._last = None
        if last is None or not last.is_intact():
            last = self._read(virtual_group, 0)
            self.close()
        last.filler = True
        return last

    def _refuse_other_splits(self, positions: Mapping[str, int]) -> None:
        for name in positions:
            if name.startswith(self._family) and name not in self._names:
                raise ValueError(
                    f"the run has a data position for {name!r}, but this group reads {self._names[self._group]!r}: samples would"
                    " be lost or repeated. All groups must split the data in the same way, also in the run that wrote the"
                    " checkpoint. To start the data over, restore the checkpoint without its positions, or pass another name="
                )


def _versions(batches: list[Any]) -> list[int]:
    return [
        leaf._version
        for leaf in tree_leaves(batches)
        if isinstance(leaf, torch.Tensor) and not leaf.is_inference()
    ]
