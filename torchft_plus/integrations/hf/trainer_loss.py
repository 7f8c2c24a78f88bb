"""Sends Trainer's running sums of the loss to a restarted group, so that it logs the same averages as its peers."""

from __future__ import annotations

from typing import Any

from torchft_plus.scripting.torchft_api.manager import Manager

_FIELDS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step")


class RunningLoss:
    """Registers the sums of ``trainer``, which creates them only when its loop begins."""

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._manager = manager
        self._trainer = trainer
        self.received_at: int | None = None
        """The committed step of the sums that this group has last received."""
        manager.state.register_values("running loss", self._get, self._set, shared=False)

    def _get(self) -> dict[str, Any]:
        trainer = self._trainer
        if not hasattr(trainer, "_tr_loss"):
            return {}
        values = {name: getattr(trainer, name) for name in _FIELDS}
        return values | {"step": self._manager.current_step(), "since_last_log": trainer._tr_loss.item()}

    def _set(self, values: dict[str, Any]) -> None:
        trainer = self._trainer
        if values and hasattr(trainer, "_tr_loss"):
            self.received_at = values["step"]
            trainer._tr_loss.fill_(values["since_last_log"])
            for name in _FIELDS:
                setattr(trainer, name, values[name])
