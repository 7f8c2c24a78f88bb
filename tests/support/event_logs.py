"""Reads the event logs of processes that may have been killed."""

import json
from collections.abc import Mapping

from lighthouse.common.event_schema import events_of


def parse_events(text):
    """Parse an event log. A kill may cut a line short, but must not damage the next writer's first line."""
    found = []
    for line in text.split("\n")[:-1]:
        try:
            found.append(json.loads(line))
        except ValueError:
            assert '{"time": ' not in line[1:], f"two events share a line: {line}"
    return found


def events_in(file):
    return parse_events(file.read_text()) if file.exists() else []


def violations(writer: str, kind: str, fields: Mapping[str, object]) -> list[str]:
    """Return the ways in which an event differs from the schema."""
    types = events_of(writer).get(kind)
    if types is None:
        return [f"{writer} has no event {kind!r}"]
    return [f"{kind} has no field {name!r}" for name in fields if name not in types] + [
        f"{kind}.{name} is {fields.get(name)!r}, expected {expected}"
        for name, expected in types.items()
        if not isinstance(fields.get(name), expected)
    ]
