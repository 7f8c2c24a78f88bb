"""What the launcher knows about a script's comparison with its stock job, as the summary shows it. Pure."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.history.event import Event


@dataclass(frozen=True, slots=True)
class StockComparison:
    """The fields of a ``stock_comparison`` event."""

    state: str
    """See docs/scripts.md. Only "passed" vouches for the program."""
    text: str
    command: str = ""
    """The shell command that makes the comparison, if one is needed and known."""

    @classmethod
    def read(cls, event: Event) -> StockComparison:
        """Return what ``event`` says."""
        return cls(event.text("state"), event.text("text"), event.text("command"))

    def lines(self) -> list[str]:
        """Return the text, and the command on a line of its own so that it can be copied."""
        return [self.text, f"  {self.command}"] if self.command else [self.text]
