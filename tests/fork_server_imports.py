"""What multiprocessing's fork server imports before it forks the processes of tests.

The server does not inherit pytest's ``sys.path``, so it finds this module from the root of the checkout.
"""

import importlib

from torchft_plus.process import heap

for name in (
    "hypothesis.strategies",
    "pytest",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torchft_plus.preload",
):
    importlib.import_module(name)
heap.freeze()  # As the launcher's zygote does.
