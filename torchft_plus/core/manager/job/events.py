"""Logs a rank's events and warnings for the launcher, before, during and after training."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from lighthouse.common.events import EventLog
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.end import exit_report
from torchft_plus.core.manager.job.differences import Differences
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.state.lost_state import LostState
from torchft_plus.pb import peer_pb2 as pb


class JobEvents:
    """Writes to the Manager's event ``log``, and directly to its file once the Manager has closed it."""

    def __init__(
        self, settings: Settings, status: RankStatus, log: EventLog, halt: Callable[[pb.Halt], None]
    ) -> None:
        self._settings = settings
        self._status = status
        self._log = log
        self.listeners: list[Callable[[str, dict[str, Any]], None]] = []
        """They are called before an event is logged."""
        self.differences = Differences(settings, self.emit, halt)

    def emit(self, kind: str, **fields: Any) -> None:
        """Log an event, also after the Manager has shut down."""
        for listener in self.listeners:
            listener(kind, fields)
        if self._status.has_left:
            exit_report.emit_after_shutdown(self._settings, kind, **fields)
        else:
            self._log.emit(kind, **fields)

    def warn(self, text: str, reservation: Reservation | None = None) -> None:
        """Put a warning into the launcher's output and the summary, or report a difference. Only rank 0's call counts."""
        if self._settings.group_rank != 0:
            return
        if reservation is None:
            self.emit("warning", text=text)
        else:
            self.differences.report(reservation, text)

    def report_lost_state(self, parts: Sequence[LostState]) -> None:
        """Report that this group lacks these parts of the run's state. Only a declared one is certain to matter."""
        for part in parts:
            text = f"a restarted group lacked {part.name}"
            self.warn(
                f"{self._settings.replica_id} lacks {part.name}. {part.remedy}",
                Reservation(Code.STATE_NOT_RESTORED, text, is_guess=not part.is_declared),
            )
