"""Parses a user's YAML within the limits of ``documents.py``. It is apart from those, so that not every rank imports yaml."""

from __future__ import annotations

from typing import Any, NamedTuple

import yaml

from torchft_plus.core.process.documents import (
    MAX_DIGITS,
    MAX_NESTING,
    Limits,
    OverLimit,
    TooDeep,
    TooManyDigits,
    check_length,
)

_INTEGER = "tag:yaml.org,2002:int"


class _Size(NamedTuple):
    """What a node stands for, with its aliases expanded."""

    values: int
    characters: int
    levels: int


def parse_yaml(text: str, limits: Limits) -> Any:
    """Like ``yaml.safe_load``. Raises OverLimit, or ValueError if the text is not valid."""
    check_length(text, limits)
    try:
        return _CountingLoader(text, limits).get_single_data()
    # A wrong tag, as in "!!bool maybe", gives whichever error its conversion runs into.
    except (yaml.YAMLError, ArithmeticError, AttributeError, LookupError, TypeError) as error:
        raise ValueError(str(error)) from error


class _CountingLoader(yaml.SafeLoader):
    """Stops at the first node that is beyond a limit. No value is built, and no "<<" merged, until all nodes are read."""

    def __init__(self, text: str, limits: Limits) -> None:
        super().__init__(text)
        self._limits = limits
        self._values = 0
        self._characters = 0
        self._level = 0
        """The number of nodes around the one that is being read."""
        self._deepest = 0
        """The highest level within the node that is being read."""
        self._anchored: dict[yaml.Node | None, _Size] = {}

    def compose_node(self, parent: yaml.Node | None, index: int) -> yaml.Node | None:
        parser: Any = self
        event = parser.peek_event()
        if isinstance(event, yaml.AliasEvent):
            node = super().compose_node(parent, index)
            is_within_itself = node not in self._anchored
            if is_within_itself:
                raise self._too_large()
            self._count(self._anchored[node])
            return node
        values_before = self._values
        characters_before = self._characters
        deepest_before = self._deepest
        self._deepest = self._level
        is_scalar = isinstance(event, yaml.ScalarEvent)
        self._count(_Size(1, len(event.value), 0) if is_scalar else _Size(1, 0, 1))
        self._level += 1
        node = super().compose_node(parent, index)
        self._level -= 1
        if isinstance(node, yaml.ScalarNode) and node.tag == _INTEGER and len(node.value) > MAX_DIGITS:
            raise TooManyDigits
        if event.anchor is not None:
            self._anchored[node] = _Size(
                self._values - values_before,
                self._characters - characters_before,
                self._deepest - self._level,
            )
        self._deepest = max(self._deepest, deepest_before)
        return node

    def _count(self, size: _Size) -> None:
        self._values += size.values
        self._characters += size.characters
        self._deepest = max(self._deepest, self._level + size.levels)
        if self._values > self._limits.values or self._characters > self._limits.characters:
            raise self._too_large()
        if self._deepest > MAX_NESTING + 1:  # As in TOML, the document itself is no level.
            raise TooDeep

    def _too_large(self) -> OverLimit:
        return OverLimit(
            f"has too many values: the limit is {self._limits.values} keys and values and"
            f" {self._limits.characters >> 10} KiB of text, with its aliases expanded"
        )
