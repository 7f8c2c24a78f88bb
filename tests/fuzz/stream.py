"""Streams of batch numbers, shuffled through a buffer like Hugging Face's."""

from __future__ import annotations

import random
from collections.abc import Iterator

EPOCH, BUFFER = 24, 4


class Stream:
    """Can only be read from the start of an epoch."""

    def __init__(self) -> None:
        self._epoch = 0
        self._read, self._buffer = 0, []
        self._loaded: tuple[int, list[int]] = (0, [])

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __iter__(self) -> Iterator[int]:
        (self._read, self._buffer), self._loaded = self._loaded, (0, [])
        while self._read < EPOCH or self._buffer:
            while self._read < EPOCH and len(self._buffer) < BUFFER:
                self._buffer.append(self._epoch * EPOCH + self._read)
                self._read += 1
            yield self._buffer.pop(random.Random(sum(self._buffer)).randrange(len(self._buffer)))


class StatefulStream(Stream):
    def state_dict(self) -> dict:
        return {"read": self._read, "buffer": list(self._buffer)}

    def load_state_dict(self, state: dict) -> None:
        self._loaded = state["read"], list(state["buffer"])


class LossyStream(StatefulStream):
    """Its state omits the buffer."""

    def state_dict(self) -> dict:
        return super().state_dict() | {"buffer": []}


def batch_number(position: int) -> int:
    """The batch at ``position`` of a stream that is read without interruption."""
    stream = Stream()
    stream.set_epoch(position // EPOCH)
    return list(stream)[position % EPOCH]
