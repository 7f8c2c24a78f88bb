"""Quorum-based fault tolerance for PyTorch and TorchTitan.

The public names are loaded on first use: configuration and command line must not pay for torch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lighthouse import __version__ as __version__
from torchft_plus.compat.alias import answer_for
from torchft_plus.compat.names import HOMES, look_up
from torchft_plus.compat.old_names import MOVED

if TYPE_CHECKING:
    from torchft_plus.data import CommittedDataLoader as CommittedDataLoader
    from torchft_plus.data import CommittedStream as CommittedStream
    from torchft_plus.data.constant_batch import ConstantBatch as ConstantBatch
    from torchft_plus.manager.training.outcome import Left as Left
    from torchft_plus.torchft_api.data import DistributedSampler as DistributedSampler
    from torchft_plus.torchft_api.ddp import DistributedDataParallel as DistributedDataParallel
    from torchft_plus.torchft_api.local_sgd import DiLoCo as DiLoCo
    from torchft_plus.torchft_api.local_sgd import LocalSGD as LocalSGD
    from torchft_plus.torchft_api.manager import Manager as Manager
    from torchft_plus.torchft_api.optim import Optimizer as Optimizer
    from torchft_plus.torchft_api.otel import setup_logger as setup_logger
    from torchft_plus.torchft_api.process_group import (
        ErrorSwallowingProcessGroupWrapper as ErrorSwallowingProcessGroupWrapper,
    )
    from torchft_plus.torchft_api.process_group import FakeProcessGroupWrapper as FakeProcessGroupWrapper
    from torchft_plus.torchft_api.process_group import ManagedProcessGroup as ManagedProcessGroup
    from torchft_plus.torchft_api.process_group import ProcessGroup as ProcessGroup
    from torchft_plus.torchft_api.process_group import ProcessGroupDummy as ProcessGroupDummy
    from torchft_plus.torchft_api.process_group import ProcessGroupGloo as ProcessGroupGloo
    from torchft_plus.torchft_api.process_group import ProcessGroupNCCL as ProcessGroupNCCL

__all__ = [*HOMES, "__version__"]  # pyright: ignore[reportUnsupportedDunderAll]

answer_for(__name__)
MOVED.install()


def __getattr__(name: str) -> Any:
    return look_up(__name__, name)
