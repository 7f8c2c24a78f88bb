"""The points "loader", "forward" and "optimizer", which every front end reaches without calling the probe itself."""

import functools
import sys

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import TensorDataset


def watch(probe):
    if probe.options["hangs"] == "collective":
        probe.unused_group = torch.distributed.new_group(backend="gloo")
    register_module_forward_pre_hook(lambda *_: probe.point("forward"))
    register_optimizer_step_pre_hook(lambda *_: probe.point("optimizer"))
    _before(TensorDataset, "__getitem__", probe)
    if types := sys.modules.get("torchtitan.components.data.types"):
        _before(types.TokenizedTrainingMicrobatch, "__init__", probe)


def _before(owner, name, probe):
    method = getattr(owner, name)

    @functools.wraps(method)
    def loads(*arguments, **named):
        probe.point("loader")
        return method(*arguments, **named)

    setattr(owner, name, loads)
