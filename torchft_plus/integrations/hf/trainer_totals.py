"""Makes Trainer's counts of tokens and operations cover the job when the batch is not constant."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torchft_plus.scripting.torchft_api.manager import Manager

_TOKENS = "num_input_tokens_seen"
_FLOS = "total_flos"


class CountedOnce:
    """A trainer's ``floating_point_ops``, which walks the model. We need it before a backward, and Trainer asks again after."""

    def __init__(self, count: Callable[[Any], Any]) -> None:
        self._count = count
        self._last: tuple[object, Any] | None = None

    def __call__(self, inputs: Any) -> Any:
        last = self._last
        self._last = None
        if last is not None and last[0] is inputs:
            return last[1]
        self._last = inputs, self._count(inputs)
        return self._last[1]


def take_over_counts(trainer: Any) -> Callable[[Any], None]:
    """Stop ``trainer`` from counting tokens and operations, and return its function that counts the tokens of a batch.

    Trainer would count a batch after its step has been committed, and would miss the batches of other virtual ranks.
    """
    count_tokens = trainer._track_num_input_tokens
    trainer._track_num_input_tokens = lambda _: None
    trainer.store_flos = lambda: setattr(trainer, "current_flos", 0)
    return count_tokens


class JobTotals:
    """Adds up what the contributing groups have counted in each step, also what a subclass adds to the trainer's state.

    Args:
        manager: this rank's Manager.
        trainer: a ``transformers.Trainer`` that has loaded its state.
    """

    def __init__(self, manager: Manager, trainer: Any) -> None:
        self._manager = manager
        self._state = trainer.state
        self._ranks = trainer.args.world_size
        self._count_tokens = take_over_counts(trainer)
        self._count_flos = trainer.floating_point_ops
        state = trainer.state
        totals = self._totals = {name: getattr(state, name) for name in (_TOKENS, _FLOS)}
        """The job's counts at the last step boundary. Within a step, the trainer's state also has this group's."""

        def receive(values: dict[str, float]) -> None:
            totals.update(values)
            vars(state).update(values)

        manager.state.register_values("trainer totals", totals.copy, receive, shared=False)

    def count(self, inputs: Any) -> None:
        """Count a batch before it is trained on."""
        self._count_tokens(inputs)  # It sums over the group's ranks.
        self._state.total_flos += float(self._count_flos(inputs)) * self._ranks

    def offer(self) -> None:
        """Send this group's counts with the running step."""
        # The totals travel too, because a group that replays steps has missed their counts.
        added = {f"added {name}": getattr(self._state, name) - total for name, total in self._totals.items()}
        self._manager.average_scalars(self._totals | added)

    def step_finished(self) -> None:
        """Adopt the job's counts, or drop this group's if the step was refused."""
        averages = self._manager.scalar_averages
        outcome = self._manager.last_outcome
        if outcome is not None and not outcome.refused and _TOKENS in averages:
            tokens, flos = (
                averages[name] + averages[f"added {name}"] * outcome.contributors for name in (_TOKENS, _FLOS)
            )
            self._totals.update({_TOKENS: round(tokens), _FLOS: flos})
        vars(self._state).update(self._totals)
