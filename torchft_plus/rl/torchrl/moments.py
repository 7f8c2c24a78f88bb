"""An observation normaliser whose statistics are the same in all groups and workers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NoReturn

import torch
from torch import nn


class SharedMoments(nn.Module):
    """Normalise inputs by the mean and deviation of the observations that all groups have collected.

    Put it in front of the networks of a loss, and ``Learner`` keeps it up to date. The statistics change only with the
    last update of a round. They are in ``state_dict``, but are no buffer, because loss modules clone buffers for target
    networks and ensembles. For the same reason, ``copy.deepcopy`` returns this very module.

    Args:
        size: The length of an observation's last dimension.
        key: The entry of collected data that holds the observations.
        eps: Added to the variance.
    """

    def __init__(self, size: int, key: str | tuple[str, ...] = "observation", eps: float = 1e-4) -> None:
        super().__init__()
        self.size = size
        self.key = key
        self.eps = eps
        self.sums = torch.zeros(2 * size + 1, dtype=torch.float64, device="cpu")
        """The committed sums of the observations and of their squares, and their number."""
        self.pending = torch.zeros_like(self.sums)
        """The same for the observations that this group has not shared yet."""

    def forward(self, observation: torch.Tensor) -> torch.Tensor:
        """Return ``observation`` normalised, or unchanged before the first statistics are committed."""
        if not self.sums[-1]:
            return observation
        mean, square = (self.sums[:-1] / self.sums[-1]).chunk(2)
        deviation = ((square - mean**2).clamp_min(0) + self.eps).sqrt()
        return (observation - mean.to(observation)) / deviation.to(observation)

    def observe(self, observations: torch.Tensor) -> None:
        """Add the finite ``observations`` to the next statistics. ``Learner.rounds`` calls this with what it collects."""
        if observations.shape[-1:] != (self.size,):
            raise ValueError(
                f"{self.key!r} has shape {tuple(observations.shape)}, but SharedMoments has size {self.size}: "
                "give the length of the last dimension"
            )
        rows = observations.detach().reshape(-1, self.size).to(self.sums)
        rows = rows[rows.isfinite().all(1)]
        self.pending += torch.cat([rows.sum(0), rows.square().sum(0), rows.new_tensor([len(rows)])])

    def get_extra_state(self) -> torch.Tensor:
        """Return a copy of the statistics."""
        return self.sums.clone()

    def set_extra_state(self, state: Any) -> None:
        """Load the statistics from a tensor or a list."""
        self.sums.copy_(torch.as_tensor(state, dtype=torch.float64))

    def __deepcopy__(self, memo: dict[int, Any]) -> SharedMoments:
        return self

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        raise TypeError(
            "SharedMoments cannot be pickled, because a copy in another process would never be updated: collect there "
            "with CommittedWeights, and save state_dict()"
        )


def moments_in(modules: Iterable[nn.Module]) -> list[SharedMoments]:
    """Return each normaliser within ``modules`` once."""
    parts = (part for module in modules for part in module.modules())
    return list(dict.fromkeys(part for part in parts if isinstance(part, SharedMoments)))


def policy_tensors(policy: nn.Module) -> dict[str, nn.Module | torch.Tensor]:
    """Return ``policy`` together with the statistics of its normalisers, for ``Manager.publish`` and ``WeightReader``."""
    holder = nn.Module()  # A publisher does not cast buffers.
    for index, moments in enumerate(moments_in([policy])):
        holder.register_buffer(str(index), moments.sums)
    return {"policy": policy, "moments": holder}
