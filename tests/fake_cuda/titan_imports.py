"""What a fork server preloads for TorchTitan on the fake devices, where plain imports would start NVML.

A rank with the variable ``NARROW_MODEL`` trains the debug model with one narrow layer.
"""

import functools
import os

from support import forks

from fake_cuda.control import Fake
from torchft_plus.core.launch.host.preloading import preload

preload((*forks.TITAN, "tiny_llama"))
# A fork has no threads, so the zygotes that this server forks would not notice NVML's.
assert not Fake()["nvml_inits"], "the imports have started NVML, so every rank on a GPU host would start cold"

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
