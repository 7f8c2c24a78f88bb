"""Decides when the stacks of a run are collected, and whom they are meant to explain. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from lighthouse.history.event import Event

SILENT_PAUSE_S = 0.3
"""The Lighthouse may notice a group's death before the launcher does. A dead group has no stacks."""
WAITING_PAUSE_S = 2.0
"""How long groups that only wait give the stuck one to report itself."""
BUSY_SHARE = 0.9
"""The stacks of a busy group are read after this share of ``busy_timeout_ms``."""


@dataclass(frozen=True, slots=True)
class Trigger:
    """A reason to collect stacks. ``cause`` and ``reason`` are fields of the ``stacks`` event."""

    cause: str
    reason: str
    replica_id: str = ""
    due_s: float = 0.0
    only_if_frozen: bool = False
    """The group has fallen silent. If it answers, it was cut off or is exiting, which its stacks do not explain."""


class StackTriggers:
    """Yields one trigger for each hang, however many events report it.

    Args:
        is_alive: takes a group and an incarnation, and returns whether that is the current one and is not ending.
        busy_limit_s: how long a group may be busy.
    """

    def __init__(self, is_alive: Callable[[str, str], bool], busy_limit_s: float) -> None:
        self._is_alive = is_alive
        self._busy_s = BUSY_SHARE * busy_limit_s
        self._busy: dict[str, Trigger] = {}
        """The groups that are in a ``busy`` or ``phase`` block."""
        self._stuck: dict[str, tuple[str, ...]] = {}
        """The groups that are known not to move, each with the names of its stuck ranks or else with its own name."""
        self._explained: set[str] = set()
        """The groups for whose present hang stacks have been collected."""
        self._delayed: dict[str, tuple[Trigger, str]] = {}
        """By group, with the incarnation that must still be alive. It is empty for a group that only waits."""
        self._step = -1
        """The last step after which a wait was explained."""

    @property
    def suspects(self) -> list[str]:
        """The groups and ranks that are known not to move."""
        return [name for names in self._stuck.values() for name in names]

    def feed(self, event: Event, step: int, now_s: float) -> Trigger | None:
        """Process an event, and return a trigger that cannot wait. ``step`` is the run's last committed step."""
        group = event.subject
        kind = event.kind
        ranks = tuple(f"{group}.{rank}" for rank in event.texts("ranks"))
        overdue = f"step {event.integer('step') + 1} is overdue"
        if kind in ("busy", "phase", "commit", "exit", "end", "spawn"):
            self._busy.pop(group, None)
        if kind in ("busy", "phase") and (activity := event.text("activity") or event.text("name")):
            reason = f"{group} has been busy for {self._busy_s:.0f} s ({activity})"
            self._busy[group] = Trigger("busy", reason, group, now_s + self._busy_s)
        elif kind in ("commit", "resumed", "connected", "spawn"):
            self._explained.discard(group)
            self._stuck.pop(group, None)
            self._delayed.pop(group, None)
        elif kind == "overdue" and ranks:
            return self._accuse(Trigger("overdue", overdue, group), ranks, step)
        elif kind == "overdue":
            self._delayed.setdefault(group, (Trigger("overdue", overdue, group, now_s + WAITING_PAUSE_S), ""))
        elif kind == "lost" and not event.fields.get("left"):
            trigger = Trigger(
                "evicted", f"{group} was evicted", group, now_s + SILENT_PAUSE_S, only_if_frozen=True
            )
            if not event.fields.get("stalled"):
                self._delayed[group] = trigger, event.text("incarnation")
            elif self._is_alive(group, event.text("incarnation")):
                return self._accuse(Trigger(trigger.cause, trigger.reason, group), ranks, step)
        return None

    def tick(self, step: int, now_s: float) -> list[Trigger]:
        """Return the delayed triggers that are due, and still call for an explanation."""
        found: list[Trigger | None] = []
        for group in [group for group, trigger in self._busy.items() if trigger.due_s <= now_s]:
            found.append(self._accuse(self._busy.pop(group), (), step))
        for group, (trigger, incarnation) in list(self._delayed.items()):
            if trigger.due_s <= now_s:
                del self._delayed[group]
                if incarnation and self._is_alive(group, incarnation):
                    found.append(self._accuse(trigger, (), step))
                elif not incarnation and self._step != step:
                    self._step = step
                    found.append(trigger)
        return [trigger for trigger in found if trigger is not None]

    def before_kill(self, replica_ids: Iterable[str], reason: str, step: int) -> list[Trigger]:
        """Return a trigger for each of these hung groups whose hang has not been explained."""
        found = [self._accuse(Trigger("watchdog", reason, group), (), step) for group in replica_ids]
        return [trigger for trigger in found if trigger is not None]

    def withdraw(self, trigger: Trigger) -> None:
        """Note that the stacks for ``trigger`` have explained nothing."""
        self._explained.discard(trigger.replica_id)
        self._stuck.pop(trigger.replica_id, None)

    def _accuse(self, trigger: Trigger, ranks: tuple[str, ...], step: int) -> Trigger | None:
        group = trigger.replica_id
        self._step = step
        self._stuck[group] = ranks or self._stuck.get(group, (group,))
        if group in self._explained:
            return None
        self._explained.add(group)
        return trigger
