"""Quorum-based fault tolerance for PyTorch and TorchTitan.

The public names are loaded on first use, so importing this package does not import torch.
"""

from __future__ import annotations

from torchft_plus.compat import first_process as _first  # noqa: F401  # pyright: ignore[reportUnusedImport]

# isort: split
from typing import TYPE_CHECKING

from torchft_plus.compat import name_clash as _name_clash  # noqa: F401  # pyright: ignore[reportUnusedImport]

# isort: split
from lighthouse import __version__ as __version__
from lighthouse.common.messages import Head as Head
from lighthouse.migrations.pickles import add_stand_ins as _add_stand_ins
from torchft_plus.compat import regrouped as _regrouped
from torchft_plus.compat.names import HOMES, look_up
from torchft_plus.compat.old_names import MOVED
from torchft_plus.migrations import pickles as _pickles

_regrouped.install()
MOVED.install()

_add_stand_ins(_pickles.STORED_PATHS)

if TYPE_CHECKING:
    from torchft_plus.core.communicators.errors import CommunicatorError as CommunicatorError
    from torchft_plus.core.config import ConfigError as ConfigError
    from torchft_plus.core.data.constant_batch import ConstantBatch as ConstantBatch
    from torchft_plus.core.launch.verdict import Verdict as Verdict
    from torchft_plus.core.manager.settings import SettingsError as SettingsError
    from torchft_plus.core.manager.training.outcome import Left as Left
    from torchft_plus.core.manager.training.outcome import ManagerError as ManagerError
    from torchft_plus.core.manager.training.outcome import RegistrationError as RegistrationError
    from torchft_plus.core.manager.training.outcome import UnsupportedLoopError as UnsupportedLoopError
    from torchft_plus.core.state.errors import StateError as StateError
    from torchft_plus.core.state.errors import UnsupportedStateError as UnsupportedStateError
    from torchft_plus.core.weights import WeightMismatchError as WeightMismatchError
    from torchft_plus.core.weights import WeightReader as WeightReader
    from torchft_plus.scripting.loaders import CommittedDataLoader as CommittedDataLoader
    from torchft_plus.scripting.loaders import CommittedStream as CommittedStream
    from torchft_plus.scripting.loaders import EpochDataLoader as EpochDataLoader
    from torchft_plus.scripting.loaders.epoch_loader import DataLoopError as DataLoopError
    from torchft_plus.scripting.torchft_api.checkpointing import HTTPTransport as HTTPTransport
    from torchft_plus.scripting.torchft_api.checkpointing import PGTransport as PGTransport
    from torchft_plus.scripting.torchft_api.coordination import LighthouseClient as LighthouseClient
    from torchft_plus.scripting.torchft_api.coordination import LighthouseServer as LighthouseServer
    from torchft_plus.scripting.torchft_api.data import DistributedSampler as DistributedSampler
    from torchft_plus.scripting.torchft_api.ddp import DistributedDataParallel as DistributedDataParallel
    from torchft_plus.scripting.torchft_api.local_sgd import DiLoCo as DiLoCo
    from torchft_plus.scripting.torchft_api.local_sgd import LocalSGD as LocalSGD
    from torchft_plus.scripting.torchft_api.manager import TIMEOUT_SEC_ENV as TIMEOUT_SEC_ENV
    from torchft_plus.scripting.torchft_api.manager import GracefulExit as GracefulExit
    from torchft_plus.scripting.torchft_api.manager import Manager as Manager
    from torchft_plus.scripting.torchft_api.manager import WorldSizeMode as WorldSizeMode
    from torchft_plus.scripting.torchft_api.optim import Optimizer as Optimizer
    from torchft_plus.scripting.torchft_api.otel import setup_logger as setup_logger
    from torchft_plus.scripting.torchft_api.preparation import prepare as prepare
    from torchft_plus.scripting.torchft_api.process_group import (
        ErrorSwallowingProcessGroupWrapper as ErrorSwallowingProcessGroupWrapper,
    )
    from torchft_plus.scripting.torchft_api.process_group import (
        FakeProcessGroupWrapper as FakeProcessGroupWrapper,
    )
    from torchft_plus.scripting.torchft_api.process_group import ManagedProcessGroup as ManagedProcessGroup
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroup as ProcessGroup
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroupBabyNCCL as ProcessGroupBabyNCCL
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroupBabyXCCL as ProcessGroupBabyXCCL
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroupDummy as ProcessGroupDummy
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroupGloo as ProcessGroupGloo
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroupNCCL as ProcessGroupNCCL
    from torchft_plus.scripting.torchft_api.process_group import ProcessGroupXCCL as ProcessGroupXCCL
    from torchft_plus.tools.commands.run_job import run_job as run_job
else:
    __all__ = [*HOMES, "Head", "__version__"]

    def __getattr__(name: str) -> object:
        return look_up(__name__, name)
