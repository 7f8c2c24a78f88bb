"""Checks that the Trainers of all groups have the same schedule, which each process derives from its own arguments."""

from __future__ import annotations

from typing import Any

from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.scripting.torchft_api.manager import Manager

_FIELDS = ("max_steps", "num_train_epochs", "warmup_steps")


class SharedSchedule:
    """Makes the length of training part of the state that the groups compare.

    Some tools estimate ``max_steps`` from a random packing of the data, and agree on it through the default process group.
    """

    def __init__(self, manager: Manager, args: Any) -> None:
        self._own = {name: float(getattr(args, name) or 0) for name in _FIELDS}
        self._of_job = dict(self._own)
        manager.state.register_values("training length", self._of_job.copy, self._of_job.update)

    def check(self) -> None:
        """Raise SettingsError if this group has received the state of a group with another schedule."""
        for name, own in self._own.items():
            if own != self._of_job[name]:
                raise SettingsError(
                    f"{name} is {own:.12g} in this group and {self._of_job[name]:.12g} in another, so their learning rates "
                    f"would differ: if the script estimates {name}, for example from packed samples, set it yourself"
                )
