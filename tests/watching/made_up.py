"""Synthetic events of runs too large for a test: a thousand groups, or a week."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from lighthouse.migrations.events import completed

BEGAN = 1_800_000_000.0
ALL = ["a", "b", "c", "d"]


def event(who: str, at_s: float, kind: str, **fields: object) -> Event:
    return Event(who, 0, BEGAN + at_s, kind, who, completed(kind, dict(fields)))


def begin(names: list[str], steps_wanted: int) -> Iterator[Event]:
    yield event(
        "launcher", 0, "run", groups=names, hosts=names, steps_wanted=steps_wanted, steps_per_commit=1
    )
    for name in names:
        yield event(
            "launcher", 0, "spawn", replica_id=name, incarnation="a", hosts=[f"host of {name}"], life=1
        )
        yield event(name, 1, "start", incarnation="a")
    for name in names:
        yield event(name, 2, "quorum", quorum_id=1, in_sync=True, members=names[:3])


def step(
    names: list[str], number: int, at_s: float, waits_s: Mapping[str, float] = {}, **more: object
) -> Iterator[Event]:
    fields = {"step": number, "quorum_id": 1, "contributors": len(names), "contributed": True, **more}
    scalars = {"loss": len(names) * 10 / (1 + number) ** 0.5, "tokens": 100.0 * len(names)}
    for name in names:
        yield event(name, at_s, "commit", **fields, scalars=scalars, waited_s=waits_s.get(name, 0.5))


def history_of(*parts: Iterator[Event] | list[Event]) -> RunHistory:
    history = RunHistory()
    for part in parts:
        for one in part:
            history.add(one)
    return history


def with_a_death() -> RunHistory:
    """Steps of 1 s from 10 s on. d dies in step 21, which takes 4 s, and contributes again in step 31."""
    return history_of(
        begin(ALL, 100),
        *(step(ALL, number, 9 + number) for number in range(1, 21)),
        [event("launcher", 29.5, "exit", replica_id="d", first=True, signal="SIGKILL", host="host of d")],
        [event("lighthouse", 29.6, "lost", replica_id="d", incarnation="a", sentence="d is out")],
        *(step(ALL[:3], number, 12 + number) for number in range(21, 27)),
        [event("launcher", 38.1, "spawn", replica_id="d", incarnation="b", hosts=["spare"], life=2)],
        [event("d", 38.2, "start", incarnation="b"), event("d", 38.3, "catching_up")],
        *(step(ALL[:3], number, 12 + number) for number in range(27, 31)),
        [event("d", 42.5, "in_sync")],
        *(step(ALL, number, 12 + number) for number in range(31, 61)),
    )
