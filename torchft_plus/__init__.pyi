"""The public names. ``__init__.py`` reads the relative imports in this file, and runs each on first use."""

import lighthouse.common.messages

# torchft's scripts use these modules without importing them.
from . import checkpointing as checkpointing
from . import coordination as coordination
from . import data as data
from . import ddp as ddp
from . import futures as futures
from . import local_sgd as local_sgd
from . import manager as manager
from . import optim as optim
from . import otel as otel
from . import parameter_server as parameter_server
from . import process_group as process_group
from . import work as work
from .core.communicators.errors import CommunicatorError as CommunicatorError
from .core.config import ConfigError as ConfigError
from .core.data.constant_batch import ConstantBatch as ConstantBatch
from .core.launch.verdict import Verdict as Verdict
from .core.manager.settings import SettingsError as SettingsError
from .core.manager.training.outcome import Left as Left
from .core.manager.training.outcome import ManagerError as ManagerError
from .core.manager.training.outcome import RegistrationError as RegistrationError
from .core.manager.training.outcome import UnsupportedLoopError as UnsupportedLoopError
from .core.state.errors import StateError as StateError
from .core.state.errors import UnsupportedStateError as UnsupportedStateError
from .core.weights import WeightMismatchError as WeightMismatchError
from .core.weights import WeightReader as WeightReader
from .scripting.loaders import CommittedDataLoader as CommittedDataLoader
from .scripting.loaders import CommittedStream as CommittedStream
from .scripting.loaders import EpochDataLoader as EpochDataLoader
from .scripting.loaders.epoch_loader import DataLoopError as DataLoopError
from .scripting.loaders.sampler import DistributedSampler as DistributedSampler
from .scripting.torchft_api.checkpointing import HTTPTransport as HTTPTransport
from .scripting.torchft_api.checkpointing import PGTransport as PGTransport
from .scripting.torchft_api.coordination import LighthouseClient as LighthouseClient
from .scripting.torchft_api.coordination import LighthouseServer as LighthouseServer
from .scripting.torchft_api.ddp import DistributedDataParallel as DistributedDataParallel
from .scripting.torchft_api.local_sgd import DiLoCo as DiLoCo
from .scripting.torchft_api.local_sgd import LocalSGD as LocalSGD
from .scripting.torchft_api.manager import TIMEOUT_SEC_ENV as TIMEOUT_SEC_ENV
from .scripting.torchft_api.manager import GracefulExit as GracefulExit
from .scripting.torchft_api.manager import Manager as Manager
from .scripting.torchft_api.manager import WorldSizeMode as WorldSizeMode
from .scripting.torchft_api.optim import Optimizer as Optimizer
from .scripting.torchft_api.otel import setup_logger as setup_logger
from .scripting.torchft_api.preparation import prepare as prepare
from .scripting.torchft_api.process_group import (
    ErrorSwallowingProcessGroupWrapper as ErrorSwallowingProcessGroupWrapper,
)
from .scripting.torchft_api.process_group import (
    FakeProcessGroupWrapper as FakeProcessGroupWrapper,
)
from .scripting.torchft_api.process_group import ManagedProcessGroup as ManagedProcessGroup
from .scripting.torchft_api.process_group import ProcessGroup as ProcessGroup
from .scripting.torchft_api.process_group import ProcessGroupBabyNCCL as ProcessGroupBabyNCCL
from .scripting.torchft_api.process_group import ProcessGroupBabyXCCL as ProcessGroupBabyXCCL
from .scripting.torchft_api.process_group import ProcessGroupDummy as ProcessGroupDummy
from .scripting.torchft_api.process_group import ProcessGroupGloo as ProcessGroupGloo
from .scripting.torchft_api.process_group import ProcessGroupNCCL as ProcessGroupNCCL
from .scripting.torchft_api.process_group import ProcessGroupXCCL as ProcessGroupXCCL
from .tools.commands.run_job import run_job as run_job

Head = lighthouse.common.messages.Head
__version__: str
