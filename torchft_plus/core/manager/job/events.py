"""Logs a rank's events and warnings for the launcher, before, during and after training."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from lighthouse.common.events import EventLog
from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.end import exit_report
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings


class JobEvents:
    """Writes to the Manager's event ``log``, and directly to its file once the Manager has closed it."""

    def __init__(self, settings: Settings, status: RankStatus, log: EventLog) -> None:
        self._settings = settings
        self._status = status
        self._log = log
        self.listeners: list[Callable[[str, dict[str, Any]], None]] = []
        """They are called before an event is logged."""

    def emit(self, kind: str, **fields: Any) -> None:
        """Log an event, also after the Manager has shut down."""
        for listener in self.listeners:
            listener(kind, fields)
        if self._status.has_left:
            exit_report.emit_after_shutdown(self._settings, kind, **fields)
        else:
            self._log.emit(kind, **fields)

    def warn(self, text: str, reservation: Reservation | None = None) -> None:
        """Put a warning into the launcher's output and the summary, once for the group, and ``reservation`` into the verdict."""
        if self._settings.group_rank == 0:
            self.emit("warning", **warning_fields(text, reservation))

    def report_lost_state(self, names: Sequence[str]) -> None:
        """Give the verdict a reservation, because this group continues without these parts of the run's state."""
        for name in names:
            self.warn(
                f"{self._settings.replica_id} continues without {name}",
                Reservation(Code.STATE_NOT_RESTORED, f"a restarted group lacked {name}"),
            )
