"""Reports the batches that a step lacks because some groups have not contributed."""

from __future__ import annotations

import logging
import math

from lighthouse.common.events import EventLog

logger = logging.getLogger(__name__)


class SkippedBatches:
    """Emits an event for each such step."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._absent: float = 0

    def step_committed(
        self, step: int, absent: float, groups: int, samples_of_group: int, is_elastic: bool
    ) -> None:
        """Report that ``step`` lacks ``absent`` of ``groups`` virtual groups. A split accumulation may lack a fraction.

        If ``is_elastic``, also log whenever the number of absent groups changes.
        """
        if is_elastic and absent != self._absent:
            if absent:
                logger.warning(
                    "from step %s on, the batches of %s of %s groups are skipped because those groups do not contribute. "
                    'To train on them, remove batch="elastic"',
                    step,
                    absent,
                    groups,
                )
            else:
                logger.info("from step %s on, no batches are skipped any more", step)
        if absent:
            samples = round(absent * samples_of_group)
            self._events.emit("batches_skipped", step=step, groups=math.ceil(absent), samples=samples)
        self._absent = absent
