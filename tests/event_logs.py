"""Reads the event logs of processes that may have been killed."""

import json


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
