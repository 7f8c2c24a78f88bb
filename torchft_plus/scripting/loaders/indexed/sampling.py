"""Draws a sampler's indices only as far as they are needed."""

from __future__ import annotations

import itertools
from array import array
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import torch

from torchft_plus.core.data.randomness.seeding import generator_states, generators_kept, restore_generators

_CHUNK = 4096
_WRAPPERS = ("torch.BatchSampler", "accelerate.BatchSamplerShard")
_BY_EPOCH = ("torch.DistributedSampler", "accelerate.SeedableRandomSampler")
_BY_GENERATOR = (
    "torch.SequentialSampler",
    "torch.RandomSampler",
    "torch.SubsetRandomSampler",
    "torch.WeightedRandomSampler",
    "transformers.LengthGroupedSampler",
)


def lazily[T](drawn: Iterator[T], generator: object = None) -> Iterator[T]:
    """Return the items of ``drawn`` as they would be if all were drawn now. Only the first ones are.

    Drawing the later ones leaves the global generators alone, and also ``generator``, if that is one of torch's.
    """
    own = [generator] if isinstance(generator, torch.Generator) else []
    first = list(itertools.islice(drawn, _CHUNK))
    return itertools.chain(first, _later(drawn, own, generator_states(*own), _CHUNK))


def one_by_one[T](drawn: Iterator[T]) -> Iterator[T]:
    """Like ``lazily``, but nothing is drawn before it is needed, so that the script can change the sampler meanwhile."""
    return _later(drawn, [], generator_states(), 1)


def _later[T](
    drawn: Iterator[T], own: list[torch.Generator], states: tuple[Any, ...], count: int
) -> Iterator[T]:
    while True:
        with generators_kept(*own):
            restore_generators(states)
            chunk = list(itertools.islice(drawn, count))
            states = generator_states(*own)
        if not chunk:
            return
        yield from chunk


def exhaust(items: Iterable[object]) -> None:
    """Draw all of ``items``, and keep none."""
    deque(items, maxlen=0)


def forgets_epochs(sampler: Any, told_the_epoch: Collection[Any]) -> bool:
    """Return whether the order of an epoch is known not to depend on the epochs that were drawn before it.

    Args:
        sampler: a sampler or batch sampler.
        told_the_epoch: the objects whose ``set_epoch`` is called.
    """
    sampler = _innermost(sampler)
    kind = _kind(sampler)
    if kind in _BY_EPOCH:
        return any(sampler is taker for taker in told_the_epoch)
    return kind in _BY_GENERATOR and getattr(sampler, "generator", None) is None


def is_stock(sampler: Any) -> bool:
    """Return whether a sampler or batch sampler is known to fix the order of an epoch when that begins."""
    return _kind(_innermost(sampler)) in (*_BY_EPOCH, *_BY_GENERATOR)


def _innermost(sampler: Any) -> Any:
    if _kind(sampler) not in _WRAPPERS:
        return sampler
    return _innermost(sampler.batch_sampler if hasattr(sampler, "batch_sampler") else sampler.sampler)


def _kind(sampler: object) -> str:
    return f"{type(sampler).__module__.partition('.')[0]}.{type(sampler).__name__}"


class Order:
    """The indices of one epoch, which all virtual ranks of a process take from one pass over the sampler.

    Args:
        sampler: is iterated under the global generators as they are now.
        length: the number of indices that it must yield.
        epoch: the epoch, for the error.

    Raises:
        ValueError: the sampler yields another number of indices. For a long one, this shows when its end is needed.
    """

    def __init__(self, sampler: Iterable[Any], length: int, epoch: int) -> None:
        self._length = length
        self._epoch = epoch
        self._rest = lazily(map(int, sampler), getattr(sampler, "generator", None))
        self._drawn = array("q")
        self._draw(_CHUNK)

    def __getitem__(self, places: torch.Tensor) -> torch.Tensor:
        if (last := int(places.max())) >= len(self._drawn):
            self._draw(last + _CHUNK)
        return torch.tensor([self._drawn[int(place)] for place in places.numpy()])

    def finish(self) -> None:
        """Draw all that is left."""
        self._draw(self._length)

    def _draw(self, count: int) -> None:
        """Draw until ``count`` indices are known, or all."""
        self._drawn.extend(itertools.islice(self._rest, count - len(self._drawn)))
        if len(self._drawn) < count or len(self._drawn) >= self._length:
            drawn = len(self._drawn) + sum(1 for _ in self._rest)
            if drawn != self._length:
                raise ValueError(
                    f"the sampler yields {drawn} indices in epoch {self._epoch}, but its length was {self._length}"
                )
