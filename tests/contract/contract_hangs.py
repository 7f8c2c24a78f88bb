"""The point "forward", which every front end reaches without calling the probe itself."""

import torch
from torch.nn.modules.module import register_module_forward_pre_hook


def watch(probe):
    if probe.options["hangs"] == "collective":
        probe.unused_group = torch.distributed.new_group(backend="gloo")
    register_module_forward_pre_hook(lambda *_: probe.point("forward"))
