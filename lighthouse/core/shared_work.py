"""Deals out the parts of a computation that all groups need, such as an evaluation, and collects their results. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

LATE_GROUP_MS = 2_000
"""The wait for a group to begin its part of an evaluation."""

Result = float | str


def result_fields(results: Mapping[int, Result]) -> dict[str, Any]:
    """Return the fields ``results`` and ``texts`` of a message to or from the barrier service."""
    return {
        "results": {part: one for part, one in results.items() if not isinstance(one, str)},
        "texts": {part: one for part, one in results.items() if isinstance(one, str)},
    }


@dataclass(frozen=True, slots=True)
class Work:
    """What a group reports of a computation."""

    key: str
    """Groups at one head that report the same key and number of parts do the same computation."""
    parts: int
    results: Mapping[int, Result] = field(default_factory=dict[int, Result])
    """The parts that the group has computed."""


class SharedWork:
    """One computation. Each group gets one part, and further ones only in place of a group that is late or gone."""

    def __init__(self, parts: int, now_ms: int) -> None:
        self._parts = parts
        self._began_ms = now_ms
        self._owners: dict[int, str] = {}
        """The group that each part was given to last."""
        self.results: dict[int, Result] = {}
        """The first result of each part, so that all groups get the same numbers."""

    @property
    def is_complete(self) -> bool:
        """Whether every part has a result."""
        return len(self.results) == self._parts

    def deal(
        self, group: str, results: Mapping[int, Result], working: Collection[str], now_ms: int
    ) -> int | None:
        """Record the ``results`` of ``group``, and return the part that it should compute now, if any.

        Args:
            group: the group that reports. It gets the same answer again until it reports that part's result.
            results: the parts that it has computed.
            working: the live groups that still take part in this computation.
            now_ms: the Lighthouse's clock.
        """
        self.results = {**results, **self.results}
        # A group may bring results that it has anyway, in place of a part that is dealt.
        for part in results:
            self._owners.setdefault(part, group)
        missing = [part for part in range(self._parts) if part not in self.results]
        own = [part for part in missing if self._owners.get(part) == group]
        abandoned = [part for part in missing if part in self._owners and self._owners[part] not in working]
        are_others_late = now_ms - self._began_ms >= LATE_GROUP_MS
        may_take_new = group not in self._owners.values() or are_others_late
        new = [part for part in missing if part not in self._owners and may_take_new]
        part = next(iter(own + new + abandoned), None)
        if part is not None:
            self._owners[part] = group
        return part
