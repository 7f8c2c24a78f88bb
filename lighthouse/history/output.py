"""Tracks the group on which the job's final output depends. Pure."""

from __future__ import annotations

from lighthouse.history.event import Event


def writer_failed(writer: str) -> str:
    """Return why the output may be missing if the final writer has failed."""
    return f"the script of {writer}, which writes it, did not run to its end"


class Output:
    """Follows the ``end`` and ``took_over`` events. A later step shows that they did not concern the end of the run."""

    def __init__(self) -> None:
        self.writer = ""
        """The final writer. Empty until training is over, and if the output does not depend on one group."""
        self._certainty = 0
        """0 if another group named the writer, 1 if it named itself, and 2 if it took over."""
        self.resumed_at_end = False
        """A script has loaded a checkpoint and found no step left to take. Never true once ``_has_begun``."""
        self.is_saved = False
        """The checkpoint of the last step has been written."""
        self._has_begun = False
        """A step has begun, or may have under an earlier launcher."""
        self._step = 0
        self._gaps: dict[str, int] = {}
        """A caveat for each takeover that skipped some of the script's own code, with its step."""

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.kind in ("quorum", "commit") or (event.kind == "run" and event.fields.get("adopted")):
            self._has_begun, self.resumed_at_end = True, False
        elif event.kind == "end" and event.fields.get("done") and event.integer("step"):
            self.resumed_at_end = not self._has_begun
        if event.kind == "commit" and event.integer("step") > self._step:
            self.writer, self._certainty, self._step = "", 0, event.integer("step")
            self.is_saved = False
        elif event.kind == "saved" and event.fields.get("last"):
            self.is_saved = True
        elif event.kind == "announce" and event.text("cause") == "total_loss":
            self._step = self._certainty = 0  # The steps that follow have been committed before.
        elif event.kind == "end" and event.fields.get("done") and (writer := event.text("writer")):
            self._name(writer, int(writer == event.replica_id), event)
        elif event.kind == "took_over":
            self._name(event.replica_id, 2, event)
            text = (
                f"{event.replica_id} took over the output from {event.text('previous')}, which died in the script's"
                " own code, so whatever that code writes may be missing"
            )
            if not event.fields.get("complete"):
                self._gaps[text] = event.integer("step")

    def reservations(self) -> list[str]:
        """Return the caveats for the verdict."""
        return [text for text, step in self._gaps.items() if step >= self._step]

    def _name(self, writer: str, certainty: int, event: Event) -> None:
        if (event.integer("step"), certainty) >= (self._step, self._certainty):
            self.writer, self._certainty, self._step = writer, certainty, event.integer("step")
