"""Tells the Lighthouse whether the script has succeeded, when its process ends without a launcher (rule L15).

``Manager.shutdown`` does not show that: it also runs in a ``finally``, and the script may write its output afterwards.
"""

from __future__ import annotations

import logging

from lighthouse.calls import LighthouseRefused, LighthouseUnreachable, report_exit
from lighthouse.common.messages import Finish, Process
from torchft_plus.core.manager.end import exit_report, process_end
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.start.other_groups import ONLY_GROUP

logger = logging.getLogger(__name__)

_FINISH_REPORT_S = 5.0
"""The wait for the Lighthouse to learn that a script has succeeded. Then a late group trains again."""


class _Report:
    """The report of this process's newest Manager."""

    def __init__(self) -> None:
        self.settings: Settings | None = None
        self.finish: Finish | None = None

    def end(self, reason: str | None) -> None:
        """See ``process_end.Ending``."""
        settings = self.settings
        if settings is not None:
            self.settings = None
            send(settings, self.finish if reason is None else None)


_report = _Report()


def send_at_exit(settings: Settings, finish: Finish | None) -> None:
    """Call ``send`` when the process ends."""
    _report.settings = settings
    _report.finish = finish
    process_end.end_with_process(_report)


def send(settings: Settings, finish: Finish | None) -> None:
    """Report that this process is ending. ``finish`` is None unless it has trained to the end."""
    is_alone = settings.replica_id == ONLY_GROUP
    if settings.group_rank > 0 or settings.has_watchdog or is_alone:
        return
    try:
        report_exit(
            settings.lighthouse_address,
            settings.job_id,
            Process(settings.replica_id, settings.incarnation),
            timeout_s=_FINISH_REPORT_S,
            security=settings.security,
            wait=False,
            finish=None if exit_report.exit_code() else finish,
        )
    except (LighthouseUnreachable, LighthouseRefused, ValueError) as error:
        logger.debug("could not report the end of the script to the Lighthouse: %s", error)
