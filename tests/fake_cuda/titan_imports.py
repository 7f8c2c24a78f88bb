"""What a fork server preloads for TorchTitan on the fake ROCm, where plain imports would initialize the driver."""

import forks

from torchft_plus.launch.host.preloading import preload

preload(forks.TITAN)
