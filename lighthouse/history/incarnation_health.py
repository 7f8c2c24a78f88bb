"""What the events show about whether one incarnation of a group is moving. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.common.messages import SILENT
from lighthouse.history.event import Event

_SIGNS = frozenset(
    {
        "start",
        "commit",
        "refused",
        "resumed",
        "busy",
        "phase",
        "saving",
        "saved",
        "not_saved",
        "took_over",
        "end",
    }
    | {"fetching", "fetched", "caught_up", "in_sync"}
)
"""Events that a hung group cannot log. Its control thread may still log others, such as ``quorum``."""


@dataclass(slots=True)
class IncarnationHealth:
    """The signs of progress of one incarnation, and the reasons to believe that it hangs."""

    signs: int = 0
    """The number of events so far that show progress."""
    held_step: int | None = 0
    """The step of the state that it holds, or None while it catches up."""
    reached_step: int | None = None
    """The last step that it has committed or joined at, or None before its first quorum."""
    own_timeout_s: float = 0.0
    """The timeout that its script has given torch's process group, or 0."""
    is_busy: bool = False
    is_in_phase: bool = False
    stuck_ranks: tuple[int, ...] = ()
    """The ranks that its Manager has reported as overdue, until they move again."""
    stuck_phase: str = ""
    is_awaited: bool = False
    """The phase of ``stuck_ranks``, and whether other ranks have done their part of that step."""
    waits: bool = False
    """Whether its step is overdue only because it waits for other groups."""
    is_evicted: bool = False
    """Whether the Lighthouse has lost it, and it has not returned since."""
    has_left: bool = False
    """Whether a rank has left the run, shut down or failed. Others may still hang."""
    is_unheard: bool = False
    """Whether the Lighthouse misses its heartbeats. No event shows that, so the launcher's watchdog sets it."""

    @property
    def is_out(self) -> bool:
        """Whether the group is known to be in no quorum."""
        return self.is_evicted or self.has_left

    @property
    def is_stuck(self) -> bool:
        """Whether the group is known to stand still for a reason of its own."""
        return bool(self.stuck_ranks) or self.is_unheard

    @property
    def is_stuck_in_program(self) -> bool:
        """Whether ranks stand still although their processes run, which rules out a pause of their host."""
        return bool(self.stuck_ranks) and self.stuck_phase != SILENT and not self.is_unheard

    def of_group(self, event: Event) -> None:
        """Process an event from the log of one of the group's ranks."""
        self.signs += event.kind in _SIGNS
        match event.kind:
            case "overdue":
                self.stuck_ranks = tuple(int(rank) for rank in event.texts("ranks") if rank.isdecimal())
                self.waits = not self.stuck_ranks
                self.stuck_phase = event.text("phase")
                self.is_awaited = bool(event.fields.get("awaited"))
            case "own_timeout":
                self.own_timeout_s = event.number("seconds")
            case "resumed":
                self.stuck_ranks = ()
                self.waits = False
            case "commit":
                self.reached_step = event.integer("step")
                self.stuck_ranks = ()
                self.waits = False
                self.is_evicted = self.has_left = False
                if self.held_step is not None or event.did_its_part:
                    self.held_step = event.integer("step")
            case "catching_up":
                self.held_step = None
            case "in_sync":
                self.held_step = event.integer("step")
            case "quorum":
                self.reached_step = event.integer("base_step", self.reached_step or 0)
                self.is_evicted = self.has_left = False
            case "busy":
                self.is_busy = bool(event.text("activity"))
            case "phase":
                self.is_in_phase = bool(event.text("name"))
            case "left":
                self.has_left = True
            case "fatal" | "crashed" | "end":
                self.has_left = True
                self.is_busy = False
                self.is_in_phase = False
            case _:
                pass

    def of_lighthouse(self, event: Event) -> None:
        """Process an event of the Lighthouse about this incarnation."""
        # A suspect is in no quorum either, but it answers the link tests, and only waits.
        if event.kind in ("lost", "connected", "resumed", "suspect"):
            self.is_evicted = event.kind == "lost"
