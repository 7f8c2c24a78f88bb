"""Builds the ``stacks`` event, and describes its stacks for people. Pure."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes
from lighthouse.history.stacks import HOLDS_GIL, STOPPED, Frame, Stack, StackActivity, printable, stacks_in
from lighthouse.history.units import first_few

REQUESTED = "requested"
"""The ``cause`` of stacks that an operator has asked for."""
_MOST_BYTES = 200_000
"""An event must fit into one message to the Lighthouse."""
_MOST_HOSTS = 2
_BRIEF_STACKS = 4
_LAST_FRAMES = 3
_VERBS = {
    StackActivity.COLLECTIVE: "in a collective",
    StackActivity.BACKWARD: "in the backward pass",
    StackActivity.WAITING: "waiting for other ranks",
}
_STATES = {HOLDS_GIL: "holding the GIL", STOPPED: "stopped"}


@dataclass(frozen=True, slots=True)
class Finding:
    """What one ``stacks`` event says about the odd one out. See docs/events.md for the fields."""

    time: float
    cause: str
    step: int
    reason: str
    replica_id: str
    rank: int
    host: str
    file: str
    line: int
    function: str
    text: str


def event_fields(stacks: Sequence[Stack], cause: str, step: int, reason: str) -> dict[str, Any]:
    """Return the fields of a ``stacks`` event. ``stacks`` has the odd one out first."""
    if not stacks:
        return {"cause": cause, "step": step, "reason": reason, "text": "no rank is running", "stacks": []}
    first = stacks[0]
    place = first.place or Frame("", 0, "")
    kept = list[dict[str, Any]]()
    size_bytes = 0
    for stack in stacks:
        size_bytes += len(json.dumps(entry := stack.as_json()))
        if size_bytes > _MOST_BYTES:
            kept = kept or [replace(first, ranks=first.ranks[:100]).as_json()]
            break
        kept.append(entry)
    return {
        "cause": cause,
        "step": step,
        "reason": reason,
        **first.ranks[0]._asdict(),
        "file": place.file,
        "line": place.line,
        "function": place.function,
        "text": describe(first),
        "rank_count": sum(len(stack.ranks) for stack in stacks),
        "stacks": kept,
    }


def finding_of(event: Event, nodes: Nodes | None = None) -> Finding:
    """Read a ``stacks`` event."""
    texts = ("cause", "reason", "replica_id", "host", "file", "function")
    fields: dict[str, Any] = {name: printable(event.text(name)) for name in texts}
    fields |= {name: event.integer(name) for name in ("step", "rank", "line")}
    text = "".join(filter(str.isprintable, event.text("text")[:2_000]))
    if nodes is not None:
        text = text.replace(f" on {fields['host']} ", f" on {nodes.label(fields['host'])} ", 1)
    return Finding(event.time, **fields, text=text)


def describe(stack: Stack, nodes: Nodes | None = None) -> str:
    """Return a sentence such as "replica_1.0 on node7 is at train.py:42 in load_batch"."""
    hosts = list(dict.fromkeys(rank.host for rank in stack.ranks))
    if nodes is not None:
        hosts = [nodes.label(host) for host in hosts]
    where = " and ".join(hosts) if len(hosts) <= _MOST_HOSTS else f"{len(hosts)} hosts"
    parts = [
        f"{first_few(stack.ranks)} on {where} {'is' if len(stack.ranks) == 1 else 'are'}",
        _STATES.get(stack.state) or _VERBS.get(stack.doing),
        stack.place and f"at {stack.place}",
        f"(inside {stack.inside})" if stack.inside and stack.doing is not StackActivity.WAITING else "",
        "at an unknown place" if stack.doing is StackActivity.UNKNOWN else "",
        stack.note and f"({stack.note})",
    ]
    return " ".join(part for part in parts if part)


def stack_lines(event: Event, in_full: bool, nodes: Nodes | None = None) -> list[str]:
    """Describe the stacks of an event. Unless ``in_full``, only the odd one out has frames, and fewer of them."""
    stacks = stacks_in(event.fields.get("stacks"))
    lines = list[str]()
    shown = stacks if in_full else stacks[:_BRIEF_STACKS]
    for index, stack in enumerate(shown):
        lines.append(describe(stack, nodes))
        if in_full or not index:
            lines += [f"    {frame}" for frame in (stack.frames if in_full else _essential(stack))]
            lines += [f"    another thread is at {frame}" for frame in stack.threads]
    if (rest := event.integer("rank_count") - sum(len(stack.ranks) for stack in shown)) > 0:
        lines.append(f"{rest} more {'rank is' if rest == 1 else 'ranks are'} at other places")
    if folder := event.text("flight_recorder"):
        # On a cluster this is a host's own folder, which the reader's machine may not see.
        host = re.search(r"/hosts/([^/]+)/events/flight_recorder$", folder)
        place = f"{folder} on {(nodes or Nodes()).label(host[1])}" if host else folder
        lines.append(f"torch's flight recorder was dumped into {printable(place)}")
    return lines


def stacks_message(event: Event, nodes: Nodes) -> str:
    """Return the launcher's message for a ``stacks`` event."""
    return f"{event.text('reason')}: " + "\n           ".join(stack_lines(event, in_full=False, nodes=nodes))


def _essential(stack: Stack) -> list[Frame]:
    library = stack.place.library if stack.place else ""
    outer = [frame for frame in stack.frames[:-_LAST_FRAMES] if frame.library == library]
    return [*outer, *stack.frames[-_LAST_FRAMES:]]
