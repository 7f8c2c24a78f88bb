"""A part of the model that is synchronised as a whole: its global copy and its outer optimizer."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import cast

import torch
from torch.nn import Parameter

from torchft_plus.core.reduce.finite import examine
from torchft_plus.core.reduce.local_tensors import local_part, set_gradient

Named = Sequence[tuple[str, Parameter]]


class Fragment:
    """The global copy of some parameters, and the operations of a sync. The copy changes only when a sync is committed.

    The outer optimizer is redirected from the model's parameters to the global copy, whose ``.grad`` holds the averaged
    pseudo-gradient. So state transfer and replay can treat it like any other optimizer.

    Args:
        named: the model's parameters that belong to this fragment. For a DTensor, the local shard is used.
        outer_optimizer: must hold exactly these parameters.
        alpha: fraction of the local parameters that a sync keeps. 0 takes the global values (DiLoCo), and 1 keeps the
            local ones.
        elsewhere: parameters of other fragments. If tied into this fragment's module, they are still stepped only
            there.

    Raises:
        ValueError: the outer optimizer holds different parameters, or ``alpha`` is not between 0 and 1.
    """

    def __init__(
        self,
        named: Named,
        outer_optimizer: torch.optim.Optimizer,
        alpha: float = 0.0,
        elsewhere: Sequence[Parameter] = (),
    ) -> None:
        if not 0 <= alpha <= 1:
            raise ValueError(f"fragment_update_alpha is {alpha}: it must be between 0 and 1")
        self.names = [name for name, _ in named]
        self.local = [parameter for _, parameter in named]
        self.shared = [Parameter(parameter.detach().clone()) for parameter in self.local]
        """The global copy."""
        self.outer_optimizer = outer_optimizer
        self.is_global = True
        """Whether the model's parameters equal the global copy. Clear it after an inner step."""
        self._alpha = alpha
        _redirect(outer_optimizer, named, self.shared, elsewhere)

    def named_shared(self) -> list[tuple[str, Parameter]]:
        """Return the names and tensors of the global copy."""
        return list(zip(self.names, self.shared, strict=True))

    @torch.no_grad()
    def save_pseudo_gradient(self) -> tuple[bool, float]:
        """Set ``.grad`` of the global copy to (global - local). A retry reduces this saved value, not a later one.

        Returns:
            Whether all of it is finite, and its norm.
        """
        differences: list[torch.Tensor] = []
        for shared, local in zip(self.shared, self.local, strict=True):
            difference = local_part(shared.detach()) - local_part(local.detach())
            differences.append(difference)
            set_gradient(shared, difference)
        return examine(differences)

    def clear_pseudo_gradient(self) -> None:
        """Free the pseudo-gradient."""
        for shared in self.shared:
            shared.grad = None

    @torch.no_grad()
    def merge(self) -> None:
        """Apply a sync to the model: set it to ``alpha`` times the local plus ``1 - alpha`` times the global parameters."""
        for shared, local in zip(self.shared, self.local, strict=True):
            if self._alpha == 0:
                local_part(local.detach()).copy_(local_part(shared.detach()))
            elif self._alpha < 1:
                local_part(local.detach()).lerp_(local_part(shared.detach()), 1 - self._alpha)
        self.is_global = self._alpha == 0

    @torch.no_grad()
    def reset(self) -> None:
        """Overwrite the model's parameters with the global copy, dropping local progress."""
        for shared, local in zip(self.shared, self.local, strict=True):
            local_part(local.detach()).copy_(local_part(shared.detach()))
        self.is_global = True

    @contextmanager
    def global_in_model(self) -> Generator[None]:
        """Give the model the global parameters within the block. The local ones wait in host memory."""
        if self.is_global:
            yield
            return
        # Autograd does not see writes through ``data``, so the block may lie between a forward and its backward.
        tensors = [local_part(local.detach()).data for local in self.local]
        kept = [tensor.to("cpu", copy=True) for tensor in tensors]
        try:
            for tensor, shared in zip(tensors, self.shared, strict=True):
                tensor.copy_(local_part(shared.detach()))
            self.is_global = True
            yield
        finally:
            for tensor, own in zip(tensors, kept, strict=True):
                tensor.copy_(own)
            self.is_global = False

    @torch.no_grad()
    def copy_from_model(self) -> None:
        """Initialise the global copy from the model. Call before the first step, once the model is loaded."""
        for shared, local in zip(self.shared, self.local, strict=True):
            local_part(shared.detach()).copy_(local_part(local.detach()))


def _redirect(
    optimizer: torch.optim.Optimizer,
    named: Named,
    shared: Sequence[Parameter],
    elsewhere: Sequence[Parameter],
) -> None:
    """Replace the parameters of ``optimizer`` by their global copies."""
    copies: dict[int, torch.Tensor] = {
        id(parameter): copy for (_, parameter), copy in zip(named, shared, strict=True)
    }
    theirs = {id(parameter) for parameter in elsewhere}
    held: set[int] = set()
    for group in optimizer.param_groups:
        parameters = [
            p for p in cast("list[torch.Tensor]", group["params"]) if p.requires_grad and id(p) not in theirs
        ]
        foreign = sum(id(parameter) not in copies for parameter in parameters)
        if foreign:
            raise ValueError(
                f"an outer optimizer holds {foreign} parameters that are not in its fragment: "
                "create one outer optimizer per fragment, from the parameters of that fragment"
            )
        held.update(map(id, parameters))
        group["params"] = [copies[id(parameter)] for parameter in parameters]
    missing = [name for name, parameter in named if id(parameter) not in held]
    if missing:
        raise ValueError(
            f"parameter {missing[0]!r} and {len(missing) - 1} others of a fragment are not in its outer optimizer: "
            "create that optimizer from the parameters of that fragment"
        )
    state = dict(optimizer.state)
    optimizer.state.clear()
    optimizer.state.update(
        {copies.get(id(parameter), parameter): value for parameter, value in state.items()}
    )
