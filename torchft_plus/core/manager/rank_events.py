"""A rank's event log, which also announces reservations about the model if no launcher does."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lighthouse.common import event_link
from lighthouse.common.events import EventLog, event_line
from lighthouse.history.event import parse_event, source_of
from lighthouse.history.model_reservations import RANK_KINDS, Announcer
from lighthouse.history.record import RunRecord

logger = logging.getLogger(__name__)


class RankEvents(EventLog):
    """Applies the verdict's rules to this rank's own events, and writes each new reservation to the Python log."""

    def __init__(self, path: Path | None, process: str, environment: Mapping[str, str] = os.environ) -> None:
        super().__init__(path, process, environment)
        self._has_launcher = event_link.VARIABLE in environment
        self._record = RunRecord()
        self._announcer = Announcer()

    def emit(self, kind: str, **fields: Any) -> None:
        """See ``EventLog``."""
        super().emit(kind, **fields)
        # An ordinary step raises no reservation, and must stay cheap.
        may_lack_data = kind == "commit" and (self._record.unit.is_sync or "short" in fields)
        may_raise_reservation = kind in RANK_KINDS or may_lack_data
        if self._has_launcher or not may_raise_reservation:
            return
        if event := parse_event(*source_of(self._process), event_line(self._process, kind, **fields)):
            with self._lock:
                self._record.add(event)
                messages = self._announcer.new_messages(self._record)
            for message in messages:
                logger.warning("%s", message)
