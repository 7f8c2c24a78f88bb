"""The steps that ``skip_data`` names, and how they shift the data of later steps. Pure.

A *data step* is the data that a run without any skip reads in the step of that number. The key lists data steps, so an
entry keeps its meaning when others are added.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from torchft_plus.core.config.errors import ConfigError

KEY = "skip_data"
_ENTRY = re.compile(r"([0-9]{1,12})(?:-([0-9]{1,12}))?")


@dataclass(frozen=True, slots=True)
class SkippedSteps:
    """A set of data steps. Create it with ``of`` or ``parse``."""

    spans: tuple[range, ...] = ()
    """In ascending order, with at least one step between two of them."""

    @classmethod
    def of(cls, spans: Iterable[range]) -> SkippedSteps:
        """Return the union of ``spans``."""
        merged: list[range] = []
        for span in sorted(spans, key=lambda span: span.start):
            if merged and span.start <= merged[-1].stop:
                merged[-1] = range(merged[-1].start, max(merged[-1].stop, span.stop))
            else:
                merged.append(span)
        return cls(tuple(merged))

    @classmethod
    def parse(cls, text: str) -> SkippedSteps:
        """Read a value of the key, such as "12,40-45". Raises ConfigError."""
        spans: list[range] = []
        for entry in text.replace(",", " ").split():
            match = _ENTRY.fullmatch(entry)
            span = range(int(match[1]), int(match[2] or match[1]) + 1) if match else range(0)
            if not span or span.start < 1:
                raise ConfigError(
                    f'{KEY} is invalid at "{entry[:40]}": list steps from 1 up and ascending ranges of them, as in "12,40-45".'
                )
            spans.append(span)
        return cls.of(spans)

    def __str__(self) -> str:
        return ",".join(str(span[0]) if len(span) == 1 else f"{span[0]}-{span[-1]}" for span in self.spans)

    def __bool__(self) -> bool:
        return bool(self.spans)

    @property
    def count(self) -> int:
        """The number of steps."""
        return sum(map(len, self.spans))

    def union(self, *spans: range) -> SkippedSteps:
        """Return these steps and those of ``spans``."""
        return SkippedSteps.of([*self.spans, *spans])

    def schedule(self) -> Iterator[tuple[int, range]]:
        """Yield each span with the training step before which its data is dropped."""
        dropped = 0
        for span in self.spans:
            yield span.start - dropped, span
            dropped += len(span)

    def up_to(self, step: int) -> SkippedSteps:
        """Return the steps whose data has been dropped when training step ``step`` has read its own."""
        return SkippedSteps(tuple(span for due, span in self.schedule() if due <= step))

    def data_step(self, step: int) -> int:
        """Return the data step on which training step ``step`` trains."""
        return step + self.up_to(step).count

    def first_trained(self, wanted: SkippedSteps, step: int) -> int | None:
        """Return the first of the ``wanted`` data steps on which a run with these skips has trained by ``step``."""
        for span in wanted.spans:
            first = next((own.stop for own in self.spans if span.start in own), span.start)
            if first in span and first <= self.data_step(step):
                return first
        return None
