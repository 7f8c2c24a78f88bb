"""The trainer state that replica groups share in addition to parameters and optimizer state."""

from __future__ import annotations

from typing import Any

from torch.distributed.checkpoint.stateful import Stateful


class TrainingState:
    """The token count and the learning rate schedule, which advance only with committed steps.

    A joiner receives them at the head where it joins, before its first step, and advances them itself from then on.

    Args:
        schedulers: torchtitan's container of learning rate schedulers.
    """

    def __init__(self, schedulers: Stateful) -> None:
        self._schedulers = schedulers
        self.tokens = 0
        """The tokens that all groups committed, divided by the ranks per group. This is torchtitan's ``ntokens_seen``."""

    def get(self) -> dict[str, Any]:
        """Return the values for the state registry."""
        return {"tokens": self.tokens, "schedulers": self._schedulers.state_dict()}

    def set(self, values: dict[str, Any]) -> None:
        """Load a donor's values."""
        self.tokens = int(values["tokens"])
        self._schedulers.load_state_dict(values["schedulers"])
