"""A shuffle stage for Hugging Face streams that has the stock order, and whose state is exact without holding the buffer.

The stock stage chooses rows by their place in the buffer, and never by their contents. So it can be restarted at an
*anchor*, a moment at which it draws random numbers, from the generator's state and a buffer of placeholders. The state
names the newest anchor whose rows have all left the buffer since. A restored stage reads its input again from there, which
takes about 10 times the size of the buffer however old the stream is. Later stages, such as a tokenizer, repeat nothing.

Import this module only if ``datasets`` is installed.
"""

# The stages of ``datasets`` are private, and have few annotations. ``is_exact`` tests the installed version.
# pyright: basic, reportPrivateUsage=false, reportIncompatibleMethodOverride=false

from __future__ import annotations

import copy
import functools
import itertools
import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
import pyarrow as pa
from datasets import Dataset, IterableDataset
from datasets.iterable_dataset import BufferShuffledExamplesIterable, ExamplesIterable

logger = logging.getLogger(__name__)

_COLUMN = "__torchft_plus_anchor__"
_PLACEHOLDER = -1


def make_exact(stream: Any) -> None:
    """Replace the shuffle stages of a Hugging Face ``IterableDataset``. The order of its rows does not change."""
    has_buffer = any(type(stage) is BufferShuffledExamplesIterable for stage in _stages(stream._ex_iterable))
    if has_buffer and is_exact():
        stream._ex_iterable = _with_exact_stages(stream._ex_iterable)


@functools.cache
def is_exact() -> bool:
    """Return whether ``ExactShuffle`` has the stock order and resumes exactly with the installed ``datasets``."""
    try:
        in_tables = Dataset.from_dict({"n": list(range(100))}).to_iterable_dataset()
        in_rows = IterableDataset(ExamplesIterable(lambda: ((n, {"n": n}) for n in range(100)), {}))
        return _resumes(in_tables) and _resumes(in_rows)
    except Exception as error:  # noqa: BLE001 - A later version may differ in any way.
        logger.info("the shuffle buffer of this version of datasets cannot be restored: %r", error)
        return False


def _resumes(stream: Any) -> bool:
    stock, own, restored = (stream.shuffle(seed=0, buffer_size=6) for _ in range(3))
    for changed in (own, restored):
        changed._ex_iterable = _with_exact_stages(changed._ex_iterable)
    rows = list(itertools.islice(own, 80))
    restored.load_state_dict(own.state_dict())
    return [*rows, *restored] == list(stock)


def _stages(stage: Any) -> Iterator[Any]:
    yield stage
    for source in (
        [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", ())
    ):
        yield from _stages(source)


def _with_exact_stages(stage: Any) -> Any:
    """Return a copy of ``stage`` and its inputs, because other streams may share them."""
    stage = copy.copy(stage)
    if hasattr(stage, "ex_iterable"):
        stage.ex_iterable = _with_exact_stages(stage.ex_iterable)
    elif hasattr(stage, "ex_iterables"):
        stage.ex_iterables = [*map(_with_exact_stages, stage.ex_iterables)]
    return _as_exact(stage) if type(stage) is BufferShuffledExamplesIterable else stage


def _as_exact(stage: Any) -> ExactShuffle:
    stage.__class__ = ExactShuffle
    return stage


class ExactShuffle(BufferShuffledExamplesIterable):
    """See the module. A state of the stock stage can be loaded too, and loses the buffer as it does there."""

    def shift_rngs(self, *args: Any, **kwargs: Any) -> Any:
        return _as_exact(super().shift_rngs(*args, **kwargs))

    def shuffle_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return _as_exact(super().shuffle_data_sources(*args, **kwargs))

    def shard_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return _as_exact(super().shard_data_sources(*args, **kwargs))

    def reshard_data_sources(self, *args: Any, **kwargs: Any) -> Any:
        return _as_exact(super().reshard_data_sources(*args, **kwargs))

    def _init_state_dict(self) -> dict[str, Any]:
        # The stock stage's state is that of its input.
        self._state_dict = dict.fromkeys(self.ex_iterable._init_state_dict()) | {"anchor": None, "yielded": 0}
        return self._state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Skip the stock stage's warning that the buffer is lost."""
        return super(BufferShuffledExamplesIterable, self).load_state_dict(state_dict)

    def __iter__(self) -> Iterator[Any]:
        return self._shuffle(BufferShuffledExamplesIterable.__iter__, _Rows)

    def _iter_arrow(self) -> Iterator[Any]:
        return self._shuffle(BufferShuffledExamplesIterable._iter_arrow, _Tables)

    def _shuffle(self, stock: Callable[[Any], Iterator[Any]], items: type[_Rows]) -> Iterator[Any]:
        state: Any = self._state_dict
        if not state:
            yield from stock(self)
            return
        of_input = {key: value for key, value in state.items() if key not in ("anchor", "yielded")}
        if any(value is not None for value in of_input.values()):
            state.update(dict.fromkeys(of_input))
            state["anchor"] = {"input": of_input, "generator": None, "held": [0, 0], "yielded": 0}
        run = _Run(self.ex_iterable, self.generator, state["anchor"], items)
        stage: Any = copy.copy(self)
        stage.generator = run.generator
        stage.ex_iterable = run
        for item in map(run.take, stock(stage)):
            if run.yielded > state["yielded"]:
                state["anchor"] = run.anchor
                state["yielded"] = run.yielded
                yield item


class _Rows:
    """Marks the items of a stage that passes single rows."""

    @staticmethod
    def of(stage: Any) -> Iterator[Any]:
        return iter(stage)

    @staticmethod
    def length(item: Any) -> int:
        return 1

    @staticmethod
    def marked(item: Any, mark: int) -> Any:
        return mark, item

    @staticmethod
    def unmarked(item: Any) -> tuple[Iterable[int], Any]:
        """Return the marks of the item's rows, and the item as it was."""
        return [item[0]], item[1]

    @staticmethod
    def placeholder(like: Any, length: int) -> Any:
        return like


class _Tables(_Rows):
    """Marks the items of a stage that passes Arrow tables."""

    @staticmethod
    def of(stage: Any) -> Iterator[Any]:
        return stage.iter_arrow()

    @staticmethod
    def length(item: Any) -> int:
        return len(item[1])

    @staticmethod
    def marked(item: Any, mark: int) -> Any:
        key, table = item
        return key, table.append_column(_COLUMN, pa.array(np.full(len(table), mark)))

    @staticmethod
    def unmarked(item: Any) -> tuple[Iterable[int], Any]:
        key, table = item
        last = table.num_columns - 1
        return table.column(last).to_pylist(), (key, table.remove_column(last))

    @staticmethod
    def placeholder(like: Any, length: int) -> Any:
        return like[0], like[1].take(pa.nulls(length, pa.int64()))


class _Run:
    """One pass of the stock stage. It is that stage's input, and marks each row with the number of anchors before it."""

    def __init__(
        self, source: Any, generator: Any, anchor: dict[str, Any] | None, items: type[_Rows]
    ) -> None:
        self._source = source
        self._items = items
        self.anchor = anchor
        """The newest anchor whose rows have all been yielded. None stands for the start of the stream."""
        self.yielded: int = anchor["yielded"] if anchor else 0
        """Items since the start of the stream."""
        self._later: deque[dict[str, Any]] = deque()
        """The anchors after ``anchor``, oldest first."""
        self._mark = 0
        """The number of anchors that this pass has recorded."""
        self._held = Counter[int]()
        """The number of rows in the buffer with each mark."""
        self._since_anchor = self._last_length = 0
        self._has_input = True
        self._random = copy.deepcopy(generator)
        if anchor is not None:
            source.load_state_dict(copy.deepcopy(anchor["input"]))
            self._random.bit_generator.state = anchor["generator"] or self._random.bit_generator.state
        self.generator = _Watched(self._random, self._before_draw)

    def __iter__(self) -> Iterator[Any]:
        items = self._items
        inputs = self._items.of(self._source)
        first = list(itertools.islice(inputs, 1))
        if first and self.anchor is not None and any(self.anchor["held"]):
            # The stock stage draws as soon as its buffer is full, so only the last item may have several rows.
            singles, last = self.anchor["held"]
            self._held[_PLACEHOLDER] = singles + last
            single, final = (items.marked(items.placeholder(first[0], n), _PLACEHOLDER) for n in (1, last))
            yield from itertools.repeat(single, singles)
            yield final
        for item in itertools.chain(first, inputs):
            self._last_length = items.length(item)
            self._held[self._mark] += self._last_length
            self._since_anchor += self._last_length
            yield items.marked(item, self._mark)
        self._has_input = False

    def iter_arrow(self) -> Iterator[Any]:
        return iter(self)

    def take(self, marked: Any) -> Any:
        """Note that an item has left the buffer, and return it without its marks."""
        marks, item = self._items.unmarked(marked)
        self.yielded += 1
        for mark in marks:
            self._held[mark] -= 1
            if not self._held[mark]:
                del self._held[mark]
        # An anchor needs input after it, from which its placeholders take their columns.
        while self._later and min(self._held, default=self._mark - 1) > self._mark - len(self._later):
            self.anchor = self._later.popleft()
        return item

    def _before_draw(self) -> None:
        if self._has_input and self._since_anchor:
            self._later.append(
                {
                    "input": self._source.state_dict(),
                    "generator": self._random.bit_generator.state,
                    "held": [self._held.total() - self._last_length, self._last_length],
                    "yielded": self.yielded,
                }
            )
            self._mark = self._mark + 1
            self._since_anchor = 0


class _Watched:
    """A NumPy generator that calls ``before_draw`` before each use. The stock stage copies its generator, but not this."""

    def __init__(self, generator: Any, before_draw: Callable[[], None]) -> None:
        self._generator = generator
        self._before_draw = before_draw

    def __deepcopy__(self, memo: object) -> _Watched:
        return self

    def __getattr__(self, name: str) -> Any:
        self._before_draw()
        return getattr(self._generator, name)
