"""The plain values that advance with committed steps, besides the user's own."""

from __future__ import annotations

from typing import Any

from torchft_plus.titan.training.context import Context


class TrainingState:
    """The token count, the learning rate schedule and the size of a step.

    A joiner receives them at the head where it joins, before its first step, and advances them itself from then on.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self.tokens = 0
        """The tokens that all groups committed, divided by the ranks per group. This is torchtitan's ``ntokens_seen``."""
        self.needs_counts: bool | None = None
        """Whether a loss has needed the whole job's token counts since the launch. None before the first commit."""
        self._accumulation: int | None = None
        """The trainer's own ``gradient_accumulation_steps`` after the last step, if it has chosen any."""

    def keep_accumulation(self) -> None:
        """Call between two steps. A donor may be within the next one, whose ``train_step`` has changed the number."""
        context = self._context
        if context.accumulation.is_chosen and context.batch != "elastic":
            self._accumulation = context.port.accumulation_steps

    def get(self) -> dict[str, Any]:
        """Return the values for the state registry."""
        context = self._context
        values = {"tokens": self.tokens, "schedulers": context.port.schedulers.state_dict()}
        if self._accumulation is not None:
            values["accumulation"] = self._accumulation
        if self.needs_counts is not None:
            values["needs_counts"] = self.needs_counts
        return values

    def set(self, values: dict[str, Any]) -> None:
        """Load a donor's values."""
        context = self._context
        self.tokens = int(values["tokens"])
        context.port.schedulers.load_state_dict(values["schedulers"])
        if "accumulation" in values:
            context.port.accumulation_steps = int(values["accumulation"])
            context.accumulation.is_chosen = True
            self.keep_accumulation()
        self.needs_counts = values.get("needs_counts")
