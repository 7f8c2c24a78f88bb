"""The losses that the stock job reduces over all its ranks when it logs a step. Here their terms travel with the commit.

A note's name is ``_PREFIX``, its kind, the place that it is from, and for a metric that metric's name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist

from torchft_plus.core.device.copies import HostCopy
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.titan.metrics.combining import MAX_LOSS, MEAN_LOSS, extreme_of, is_extreme
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.port import OF_RESULT

_PREFIX = "titan "


@dataclass(frozen=True, slots=True)
class _Computed:
    virtual_group: int
    divisor: HostCopy
    loss: HostCopy
    metrics: Mapping[str, HostCopy]


class JobLosses(StepObserver):
    """Gives the maximum loss of a rank, the auxiliary losses and the loss's own metrics.

    It does so for the steps that are logged, and for all steps if a user's trainer or engine may read the metrics.
    """

    def __init__(self, context: Context) -> None:
        self._context = context
        self._port = context.port
        self._is_wanted = False
        self._computed: list[_Computed] = []
        self._tokens: defaultdict[int, float] = defaultdict(float)
        """This rank's valid tokens, by virtual group."""
        self.values: dict[str, float] = {}
        """The whole job's metrics in the last step. Empty unless that was applied and is wanted."""
        self.of_result: dict[str, float] = {}
        """Those that the loss has returned. They are among ``values`` only if the stock trainer logs them."""

    def begin(self, step: int) -> None:
        """Forget the last attempt's losses. Call before each attempt at a step."""
        self._is_wanted = self._port.is_logged(step) or self._port.shows_loss_metrics
        self._computed.clear()
        self._tokens.clear()
        self.values = {}
        self.of_result = {}

    def add_loss(self, virtual_group: int | None, loss: torch.Tensor, divisor: float | torch.Tensor) -> None:
        """Record a loss and its metrics, if they are wanted. Call after each backward.

        Args:
            virtual_group: Whose data was computed, or None if it does not count in the step.
            loss: This rank's summed loss, divided by ``divisor``.
            divisor: A number of tokens. Of several objectives, the first counts.
        """
        if not self._is_wanted:
            return
        metrics = self._port.take_loss_metrics()
        if virtual_group is None:
            return
        if not isinstance(divisor, torch.Tensor):
            divisor = torch.tensor(divisor, dtype=torch.float64)
        copies = {name: HostCopy(value) for name, value in metrics.items()}
        self._computed.append(_Computed(virtual_group, HostCopy(divisor), HostCopy(loss.sum()), copies))

    def add_batches(self, virtual_group: int, batches: Sequence[Batch]) -> None:
        """Record batches that count in the step, if its metrics are wanted."""
        if self._is_wanted:
            self._tokens[virtual_group] += sum(float(self._port.token_counts_of(one)[0]) for one in batches)

    def notes(self) -> Mapping[str, float]:
        """See ``StepObserver``."""
        if not self._computed:
            return {}
        layout = self._port.layout
        rank = dist.get_rank()
        has_own_loss = layout.has_loss and rank % layout.tp == 0  # Tensor-parallel ranks hold the same.
        source = f"{self._context.virtual_group.index}.{rank}"
        notes: defaultdict[str, float] = defaultdict(float)
        for index, one in enumerate(self._computed):
            divisor = float(one.divisor.read().reshape(-1)[0])
            if has_own_loss:
                notes[f"loss {one.virtual_group}.{rank}"] += float(one.loss.read()) * divisor
            for name, value in one.metrics.items():
                if is_extreme(name):
                    notes[f"extreme {source}.{index} {name}"] = float(value.read())
                else:
                    notes[f"sum all {name}"] += float(value.read()) * divisor
        if has_own_loss:
            for virtual_group, tokens in self._tokens.items():
                notes[f"tokens {virtual_group}.{rank}"] = tokens
        return {_PREFIX + name: value for name, value in notes.items()}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """See ``StepObserver``."""
        if not self._is_wanted:
            return
        for name, value in _metrics_of(notes, self._port.layout.cp).items():
            kept = self.of_result if name.startswith(OF_RESULT) else self.values
            kept[name.removeprefix(OF_RESULT)] = value
        if self._port.logs_loss_metrics:
            self.values |= self.of_result


def _metrics_of(notes: Mapping[str, float], context_degree: int) -> dict[str, float]:
    losses: dict[str, float] = {}
    tokens: dict[str, float] = {}
    sums: dict[str, float] = {}
    extremes: defaultdict[str, list[float]] = defaultdict(list)
    for note, value in notes.items():
        if not note.startswith(_PREFIX):
            continue
        match note.removeprefix(_PREFIX).split(" ", 2):
            case ["loss", place]:
                losses[place] = value
            case ["tokens", place] if value:
                tokens[place] = value
            case ["sum", _, name]:
                sums[name] = value
            case ["extreme", _, name]:
                extremes[name].append(value)
            case _:
                pass
    if not tokens:
        return {}
    # Context-parallel ranks each count the whole batch's tokens. The stock job's maximum divides by that count too.
    all_tokens = sum(tokens.values()) / context_degree
    sums[MEAN_LOSS] = sum(losses.values())
    return {
        MAX_LOSS: max(losses.get(place, 0.0) / count for place, count in tokens.items()),
        **{name: total / all_tokens for name, total in sums.items()},
        **{name: extreme_of(name, values) for name, values in extremes.items()},
    }
