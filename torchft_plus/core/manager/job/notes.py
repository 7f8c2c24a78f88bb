"""Values that travel with a commit, and their encoding as the step's scalars.

Scalars are summed over the ranks of all contributing groups, and every rank receives the same sums with the commit. So a
decision that follows from them needs no collective of its own, and is the same everywhere.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from torchft_plus.core.manager.protocol.control_blocks import LOSS_SUM, LOSS_WEIGHT, script_scalars
from torchft_plus.core.manager.record_encoding import NOTE_PREFIX, StepOffer, offers_in

_SUM = "sum "
_COUNT = "count "
_ADDED = "added "


class Notes:
    """Collects values for the running or else the next step, and holds those of the last finished step.

    A step that is not committed delivers nothing, and its values are dropped.
    """

    def __init__(self) -> None:
        self._pending: dict[str, list[float | torch.Tensor]] = {}
        self._received: Mapping[str, float] = {}
        self._offers: dict[str, list[StepOffer]] = {}
        """The offers in ``_received``, by key, in the same order on all ranks."""

    def add(self, key: str, number: float | torch.Tensor = 1.0) -> None:
        """Add ``number`` to the ``total`` of ``key``."""
        self._append(_ADDED + key, number)

    def total(self, key: str) -> float:
        """Return the sum of what all ranks added to ``key`` in the last step; 0 if none did."""
        return self._received.get(_ADDED + key, 0.0)

    def offer(self, key: str, value: object, priority: int = 0) -> None:
        """Propose a JSON value for ``key``, also from a group that does not contribute to the step. See ``chosen``."""
        self._append(StepOffer(key, priority, value).as_note(), 1.0)

    def chosen(self, key: str, default: Any = None) -> Any:
        """Return the last step's offer with the highest priority, or ``default``. All ranks break a tie alike."""
        offers = self._offers.get(key)
        return max(offers, key=lambda offer: offer.priority).value if offers else default

    def offered(self, key: str) -> list[Any]:
        """Return the distinct offers of the last step, in the same order on all ranks."""
        return [offer.value for offer in self._offers.get(key, ())]

    def average(self, name: str, number: float | torch.Tensor) -> None:
        """Include ``number`` in the script's average of this name. See ``averages``."""
        self._append(_SUM + name, number)
        self._append(_COUNT + name, 1.0)

    def averages(self) -> dict[str, float]:
        """Return the script's averages of the last step."""
        names = [name.removeprefix(_SUM) for name in self._received if name.startswith(_SUM)]
        return {name: self._received[_SUM + name] / self._received[_COUNT + name] for name in names}

    def add_loss(self, weighted: float | torch.Tensor, weight: float) -> None:
        """Include a loss, which is already multiplied by its ``weight``, in the mean that the console shows."""
        self._append(LOSS_SUM.removeprefix(NOTE_PREFIX), weighted)
        self._append(LOSS_WEIGHT.removeprefix(NOTE_PREFIX), weight)

    def read_from_gpu(self, queue: Callable[[list[torch.Tensor]], Callable[[], list[float]]]) -> None:
        """Read the pending values that are on a GPU, all with one wait. See ``examine_ahead`` for ``queue``."""
        unread = {
            (name, place): number.reshape(())
            for name, numbers in self._pending.items()
            for place, number in enumerate(numbers)
            if type(number) is torch.Tensor and number.is_cuda and number.numel() == 1
        }
        if unread:
            wait = queue(list(unread.values()))
            for (name, place), number in zip(unread, wait(), strict=True):
                self._pending[name][place] = number

    def encode(self, observed: Mapping[str, float]) -> dict[str, float]:
        """Return the scalars that carry the pending values, and the notes of the observers."""
        notes = {name: sum(map(float, numbers)) for name, numbers in self._pending.items()}
        return {NOTE_PREFIX + name: number for name, number in {**observed, **notes}.items()}

    def receive(self, sums: Mapping[str, float]) -> tuple[dict[str, float], Mapping[str, float]]:
        """Take the scalars of a finished step, and split them into the script's own and the notes."""
        own = script_scalars(sums)
        self._pending = {}
        self._received = {name.removeprefix(NOTE_PREFIX): sums[name] for name in sums if name not in own}
        self._offers = {}
        for offer in offers_in(self._received):
            self._offers.setdefault(offer.key, []).append(offer)
        return own, self._received

    def _append(self, name: str, number: float | torch.Tensor) -> None:
        # A tensor is read only when the step ends, so that the host does not wait for the device here.
        kept = number.detach().clone() if isinstance(number, torch.Tensor) else float(number)
        self._pending.setdefault(name, []).append(kept)


def with_loss(scalars: Mapping[str, float]) -> dict[str, float]:
    """Return a rank's ``scalars`` with its part of the job's mean loss, if the script has summed or averaged a "loss".

    A front end that knows the weight of its loss has set ``LOSS_SUM`` or ``LOSS_WEIGHT`` itself, which takes precedence.
    """
    if "loss" in scalars:
        return {LOSS_SUM: scalars["loss"], LOSS_WEIGHT: scalars.get("batches", 1.0), **scalars}
    if (averaged := scalars.get(f"{NOTE_PREFIX}{_SUM}loss")) is not None:
        return {LOSS_SUM: averaged, LOSS_WEIGHT: scalars[f"{NOTE_PREFIX}{_COUNT}loss"], **scalars}
    return dict(scalars)


def against_first(number: int, rank: int, ranks: int) -> float:
    """Return a term whose sum over a group's ranks is 0 if all pass the same hash, and almost never otherwise."""
    weight = 1 - ranks if rank == 0 else 1  # Rank 0 cancels the terms of all others.
    return float(number % (1 << 24)) * weight
