"""Accelerate uses FSDP2 and DeepSpeed only on GPUs. These patches select them on CPUs."""

import accelerate
import torch


def shard_on_cpus():
    initialize = accelerate.state.AcceleratorState.__init__

    def with_fsdp(state, *args, fsdp_plugin=None, **kwargs):
        initialize(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            accelerate.PartialState().distributed_type = accelerate.DistributedType.FSDP
            state.distributed_type = accelerate.DistributedType.FSDP
            state.fsdp_plugin = fsdp_plugin

    accelerate.state.AcceleratorState.__init__ = with_fsdp


def skip_deepspeeds_native_ops():
    """DeepSpeed would compile its shared-memory op. Merely reading this table runs gcc and three Python processes."""
    import deepspeed

    deepspeed.ops.__compatible_ops__ = {}


def use_deepspeed_on_cpus():
    """Without a GPU, Accelerate takes each process for a job of its own. Give it the backend that it has for ``cpu=True``."""
    import deepspeed
    import transformers

    state = accelerate.PartialState
    state._prepare_backend = lambda *_: ("gloo", accelerate.DistributedType.MULTI_CPU)
    state.set_device = lambda self: setattr(self, "device", torch.device("cpu"))
    transformers.training_args.is_torch_bf16_gpu_available = lambda: True
    skip_deepspeeds_native_ops()
    gather = deepspeed.comm.all_gather_into_tensor

    def gather_in_order(*args, **kwargs):
        """ZeRO-3 waits only for the last of several gathers. Unlike NCCL, gloo may finish an earlier one after it."""
        if (work := gather(*args, **kwargs)) is not None:
            work.wait()
        return work

    deepspeed.comm.all_gather_into_tensor = gather_in_order
