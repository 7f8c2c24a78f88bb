"""A rank's event log, which knows the reservations that its events raise, and announces them if no launcher does."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lighthouse.common import event_link, policy
from lighthouse.common.events import EventLog, event_line
from lighthouse.common.reservations import Code
from lighthouse.history.event import parse_event, source_of
from lighthouse.history.model_reservations import RANK_KINDS, Announcer, known_so_far
from lighthouse.history.record import RunRecord

logger = logging.getLogger(__name__)


class RankEvents(EventLog):
    """Applies the verdict's rules to this rank's own events. Without a launcher, it logs each new reservation."""

    def __init__(self, path: Path | None, process: str, environment: Mapping[str, str] = os.environ) -> None:
        super().__init__(path, process, environment)
        self._has_launcher = event_link.VARIABLE in environment
        self._record = RunRecord()
        self._announcer = Announcer()
        self.unaccepted: list[Code] = []
        """The known differences that this rank has seen, and that rule out status 0 unless another group repairs them."""

    def emit(self, kind: str, **fields: Any) -> None:
        """See ``EventLog``."""
        super().emit(kind, **fields)
        # An ordinary step raises no reservation, and must stay cheap.
        may_lack_data = kind == "commit" and (self._record.unit.is_sync or "short" in fields)
        may_raise_reservation = kind in RANK_KINDS or may_lack_data
        if not may_raise_reservation:
            return
        if event := parse_event(*source_of(self._process), event_line(self._process, kind, **fields)):
            with self._lock:
                self._record.add(event)
                self.unaccepted = policy.unaccepted(known_so_far(self._record), self._record.accepted or ())
                messages = [] if self._has_launcher else self._announcer.new_messages(self._record)
            for message in messages:
                logger.warning("%s", message)
