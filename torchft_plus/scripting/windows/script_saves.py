"""Keeps a group's local parameters out of what a script saves in its own format."""

from __future__ import annotations

import logging

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.semi_sync.outer_loop import OuterLoop

logger = logging.getLogger(__name__)


class ScriptSaves(StepObserver):
    """Gives a leaving group's model the global parameters, and warns of a ``saving`` block that may lack them.

    We do not replace the parameters in such a block, because the script may have put others there, such as an average.
    """

    stage = Stage.WINDOWS

    def __init__(self, manager: Manager, loop: OuterLoop) -> None:
        self._manager = manager
        self._loop = loop
        self.needs_advice = True
        """False once the script has read the global parameters, or was warned."""

    def has_left(self) -> None:
        if self._manager.is_participating() and not self._loop.is_global:
            self._loop.reset()

    def script_has_saved(self) -> None:
        if self.needs_advice and not self._loop.is_global:
            self.needs_advice = False
            text = (
                "in a saving() block the model had this group's local parameters: to save the global ones, add"
                " `with diloco.global_parameters():`"
            )
            logger.warning("%s", text)
            self._manager.events.emit("warning", text=text)
