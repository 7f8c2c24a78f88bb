"""What a fork server preloads for TorchTitan on the fake devices, where plain imports would start NVML.

A rank with the variable ``NARROW_MODEL`` trains the debug model with one narrow layer.
"""

import functools
import os

from support import forks

from torchft_plus.core.launch.host.preloading import preload

preload((*forks.TITAN, "tiny_llama"))

# isort: split
from tiny_llama import narrow_layers, narrow_rest  # noqa: E402
from torchtitan.models import llama3  # noqa: E402


@functools.wraps(llama3.build_model_config)
def _model_config(*arguments, build=llama3.build_model_config, **named):
    if "NARROW_MODEL" not in os.environ:
        return build(*arguments, **named)
    with narrow_layers():
        return narrow_rest(build(*arguments, **named))


llama3.build_model_config = _model_config
