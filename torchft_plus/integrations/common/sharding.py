"""What the integrations need for a group that shards its model with FSDP2."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from contextlib import contextmanager
from types import ModuleType
from typing import Any

from torch import nn
from torch.distributed.tensor import DTensor

from torchft_plus.core.process.patching import replaced
from torchft_plus.core.reduce.model_buffers import persistent_buffers
from torchft_plus.integrations.common.storage import Storage
from torchft_plus.integrations.common.support import refuse
from torchft_plus.scripting.torchft_api.ddp import DistributedDataParallel
from torchft_plus.scripting.torchft_api.optim import Optimizer


class ShardedModel(DistributedDataParallel):
    """Forwards public attributes to the model. FSDP2 shards in place, so frameworks and scripts expect no wrapper."""

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if name.startswith("_") or name == "module":
                raise
            return getattr(self.module, name)


def refuse_offloaded_with_buffers(model: nn.Module, shards: Sequence[DTensor]) -> None:
    """The groups average offloaded gradients on the CPU, with gloo. Buffers stay on the GPU, and would need NCCL."""
    if any(shard.device.type != shard.device_mesh.device_type for shard in shards):
        refuse(
            {
                f"FSDP2's CPU offload with the buffer {buffer.name}": True
                for buffer in persistent_buffers(model)[:1]
            },
            "Turn the offload off, or register a constant buffer with persistent=False",
        )


@contextmanager
def failing_together(storage: Storage, module: ModuleType) -> Generator[None]:
    """Within the block, make Accelerate's FSDP saves that ``module`` has imported fail on all ranks if they fail on one.

    Rank 0 alone writes a full state dict. If it fails, the other ranks would wait for it in the next collective.
    """
    names = ("save_fsdp_model", "save_fsdp_optimizer")
    with replaced(module, **{name: storage.together()(getattr(module, name)) for name in names}):
        yield


@contextmanager
def plain_optimizers(accelerator: Any) -> Generator[None]:
    """Remove the ``Optimizer`` wrappers from the accelerator's optimizers within the block.

    To save or load an optimizer that has no state, torch's distributed checkpointing calls its ``step``. That must not
    count as a step of the run.
    """
    wrapped = [
        (accelerated, accelerated.optimizer)
        for accelerated in accelerator._optimizers
        if isinstance(accelerated.optimizer, Optimizer)
    ]
    for outer, wrapper in wrapped:
        outer.optimizer = wrapper.optim
    try:
        yield
    finally:
        for outer, wrapper in wrapped:
            outer.optimizer = wrapper
