"""Restores a joiner's data readers. The other groups keep their states, and they seek during the state fetch."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch

from torchft_plus.core.manager.control.frame_connection import MAX_FRAME_BYTES
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

MAX_STATE_BYTES = 1 << 20
SHORT_SEEK_STEPS = 2
"""A successor whose last seek began at most this many steps ago seeks the rest on the training thread."""


class ReaderState(NamedTuple):
    """A point from which a reader can resume without reading the earlier data."""

    position: int
    json: str


def as_reader_states(plain: Mapping[str, Sequence[Any]]) -> dict[str, ReaderState]:
    """Convert pairs of a position and a text."""
    return {name: ReaderState(int(position), str(text)) for name, (position, text) in plain.items()}


class Reader(Protocol):
    """A reader of one virtual rank's data (``Manager.add_reader``). Called on the training thread."""

    def plan_seek(self) -> Callable[[], None] | None:
        """Return a function that seeks to the committed position, or None if the reader is already there.

        The function may run on any thread. While it runs, no other method is called, and batches from the reader do
        not count.
        """
        ...

    def states(self) -> Mapping[str, ReaderState]:
        """Return the reader's newest states by position name, none of them beyond the running step."""
        ...


class Readers:
    """The readers of one rank, and the states of the same rank's readers in all groups.

    Args:
        group_rank: This rank's place in its group.
        wake: Called on the seek thread when the readers have finished seeking.
    """

    def __init__(self, group_rank: int, wake: Callable[[], None]) -> None:
        self._group_rank = group_rank
        self._wake = wake
        self.all: list[Reader] = []
        self.states: dict[str, ReaderState] = {}
        """The reader states as of the last committed step."""
        self._thread: threading.Thread | None = None
        self._is_seeking = False
        """A background seek is running, so no reader may be asked for a plan. The seek thread clears it when it ends."""
        self._sought_at: int | None = None
        """For a successor, the step at which the last seek began."""
        self._failure: Exception | None = None
        """What a background seek has raised. It is never cleared."""
        self._too_large: set[str] = set()
        """The names of the states for which the warning about their size was logged."""

    def get_values(self) -> dict[str, list[Any]]:
        """Return ``states`` as plain values."""
        return {name: list(state) for name, state in sorted(self.states.items())}

    def set_values(self, values: Mapping[str, Sequence[Any]]) -> None:
        """Replace ``states`` by a result of ``get_values``."""
        self.states = as_reader_states(values)

    def unsent_states(self, senders: int) -> list[pb.ReaderState]:
        """Return the states of this rank's readers that the other groups do not have yet.

        A state is left out if it is too large for ``senders`` senders to share one frame.
        """
        unsent: list[pb.ReaderState] = []
        for reader in self.all:
            states = reader.states()
            for name, (position, text) in states.items():
                limit_bytes = min(
                    MAX_STATE_BYTES, MAX_FRAME_BYTES // (2 * senders * len(self.all) * len(states))
                )
                if name in self.states and self.states[name].position == position:
                    continue
                if len(text) <= limit_bytes:
                    unsent.append(
                        pb.ReaderState(group_rank=self._group_rank, name=name, position=position, json=text)
                    )
                elif name not in self._too_large:
                    self._too_large.add(name)
                    logger.warning(
                        "the state of data reader %r has %d bytes, above the limit of %d, and is not replicated: "
                        "a restarted group will have to re-read more data",
                        name,
                        len(text),
                        limit_bytes,
                    )
        return unsent

    def committed(self, states: Iterable[pb.ReaderState]) -> None:
        """Store the reader states that a committed step carried."""
        self.states.update((state.name, ReaderState(state.position, state.json)) for state in states)

    def seek_now(self) -> None:
        """Seek all readers on this thread. Use before the first quorum, when no other group has to wait for it."""
        for seek in self._plans():
            seek()

    def have_arrived(self, successor_step: int | None = None) -> bool:
        """Return True if all readers are at their positions. Otherwise make sure that a background seek is running.

        A successor passes its step. Its predecessor advances the positions in every step, so a background seek always
        ends behind them. Once a seek has been short, the rest is read on this thread.

        Raises:
            Exception: Whatever a reader raised while seeking.
        """
        if self._is_seeking:
            return False
        if self._failure is not None:
            raise self._failure
        plans = self._plans()
        if not plans:
            return True
        if successor_step is not None:
            last_step = self._sought_at
            self._sought_at = successor_step
            was_short = last_step is not None and successor_step - last_step <= SHORT_SEEK_STEPS
            if was_short:
                for seek in plans:
                    seek()
                return True
        device = torch.accelerator.current_device_index() if torch.cuda.is_initialized() else None
        self._is_seeking = True
        self._thread = threading.Thread(
            target=self._seek_in_background, args=(plans, device), name="seek", daemon=True
        )
        self._thread.start()
        return False

    def close(self, timeout_ms: int) -> None:
        """Wait at most ``timeout_ms`` for a running seek."""
        if self._thread is not None:
            self._thread.join(timeout_ms / 1000)

    def _plans(self) -> list[Callable[[], None]]:
        """Return a function for each reader that must seek."""
        plans = [reader.plan_seek() for reader in self.all]
        return [seek for seek in plans if seek is not None]

    def _seek_in_background(self, plans: list[Callable[[], None]], device: int | None) -> None:
        try:
            if device is not None:
                # A loader pins memory for the device of its thread.
                torch.accelerator.set_device_index(device)
            for seek in plans:
                seek()
        except Exception as error:  # noqa: BLE001 - raised on the training thread
            self._failure = error
        finally:
            self._is_seeking = False
            self._wake()
