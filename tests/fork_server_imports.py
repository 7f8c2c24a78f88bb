"""What multiprocessing's fork server imports before it forks the processes of tests.

The server does not inherit pytest's ``sys.path``, so it finds this module from the root of the checkout.
"""

import gc
import importlib

from tests.fork_server import prepare_to_fork

gc.disable()
for name in (
    "hypothesis.strategies",
    "pytest",
    "torch.distributed.fsdp",
    "torch.distributed.tensor",
    "torchft_plus.preload",
):
    importlib.import_module(name)
prepare_to_fork()
gc.enable()
