"""Registers process groups with torch, for functional collectives, compiled code and device meshes."""

from __future__ import annotations

import itertools
from typing import Any, Self

import torch.distributed as dist
from torch._C import _distributed_c10d as c10d
from torch.distributed import ProcessGroup as TorchProcessGroup

_numbers = itertools.count()
_registry: Any = c10d
Base: Any = TorchProcessGroup
"""Typed as Any, because torch's stub has the wrong constructor and arguments."""


class Registrable(Base):
    """A process group implemented in Python that torch can look up by name."""

    def __init__(self) -> None:
        super().__init__(0, 1)
        self._registered_name = ""
        self._description = ""
        self._known_to_torch = False

    @property
    def group_name(self) -> str:
        """The name in torch's registry; empty before ``register``."""
        return self._registered_name

    @property
    def group_desc(self) -> str:
        return self._description

    def _set_group_name(self, name: str) -> None:
        self._registered_name = name

    def _set_group_desc(self, description: str) -> None:
        self._description = description

    def register(self, name: str) -> Self:
        """Add the group to torch's registry, so that it can be looked up by name, and return it.

        If a default group exists (``init_process_group``), all of ``torch.distributed`` knows this group, as one that
        contains only this rank. Otherwise only functional collectives know it.

        Args:
            name: a descriptive name, for example the mesh dimension "dp_replicate".

        Raises:
            RuntimeError: the group is already registered.
        """
        if self._registered_name:
            raise RuntimeError(
                f"the process group is registered as {self._description!r}: unregister() it first"
            )
        unique = f"torchft_plus_{name}_{next(_numbers)}"
        if dist.is_initialized():
            dist.Backend.register_backend(unique, lambda *_: self, devices=["cpu", "cuda"])
            # If the default group is bound to a device (always, with torch 2.16's NCCL), torch would look for a native backend.
            world: Any = dist.group.WORLD
            device = world.bound_device_id
            world.bound_device_id = None
            try:
                # Only this rank creates the group, so no other rank may be required to take part.
                dist.new_group(
                    [dist.get_rank()], backend=unique, group_desc=name, use_local_synchronization=True
                )
            finally:
                world.bound_device_id = device
            self._known_to_torch = True
        else:
            self._set_group_name(unique)
            self._set_group_desc(name)
            _registry._register_process_group(unique, self)
        return self

    def unregister(self) -> None:
        """Remove the group from torch's registry. Idempotent."""
        if not self._registered_name:
            return
        if self._known_to_torch and dist.is_initialized():
            dist.destroy_process_group(self)
        elif not self._known_to_torch:
            _registry._unregister_process_group(self._registered_name)
        self._registered_name = ""
        self._known_to_torch = False
