"""Lets torch count the fake ROCm's devices as with the package ``amdsmi``, which is not installed.

It would otherwise ask the driver, after which neither a fork server nor torchrun could fork a rank.
"""

import torch

torch.cuda._device_count_amdsmi = torch.cuda._device_count_nvml
