"""torchft's process groups between replicas, on top of communicators."""

from torchft_plus.core.communicators.works import SwallowingWork
from torchft_plus.scripting.torchft_api.absent import absent
from torchft_plus.scripting.torchft_api.process_group.managed import ManagedProcessGroup
from torchft_plus.scripting.torchft_api.process_group.nested import (
    ErrorSwallowingProcessGroupWrapper,
    FakeProcessGroupWrapper,
    ProcessGroupWrapper,
)
from torchft_plus.scripting.torchft_api.process_group.reconfigure import ReconfigureOptions
from torchft_plus.scripting.torchft_api.process_group.wrappers import (
    ProcessGroup,
    ProcessGroupDummy,
    ProcessGroupGloo,
    ProcessGroupNCCL,
    create_store_client,
    reconfigure_with_store,
)

_ErrorSwallowingWork = SwallowingWork

# torchft runs these in a child process because aborting NCCL could hang. Ours never wait for an abort.
ProcessGroupBabyGloo = ProcessGroupGloo
ProcessGroupBabyNCCL = ProcessGroupNCCL

ProcessGroupBaby = absent(
    "ProcessGroupBaby", "use ProcessGroupGloo or ProcessGroupNCCL, which never wait for an abort"
)
ProcessGroupXCCL = ProcessGroupBabyXCCL = absent(
    "ProcessGroupXCCL", "there is no backend for XCCL, so use ProcessGroupGloo"
)
trigger_nccl_fr_trace_through_pipe = absent(
    "trigger_nccl_fr_trace_through_pipe", "use torch's own flight recorder"
)

__all__ = [
    "ErrorSwallowingProcessGroupWrapper",
    "FakeProcessGroupWrapper",
    "ManagedProcessGroup",
    "ProcessGroup",
    "ProcessGroupBabyGloo",
    "ProcessGroupBabyNCCL",
    "ProcessGroupDummy",
    "ProcessGroupGloo",
    "ProcessGroupNCCL",
    "ProcessGroupWrapper",
    "ReconfigureOptions",
    "SwallowingWork",
    "_ErrorSwallowingWork",
    "create_store_client",
    "reconfigure_with_store",
]
