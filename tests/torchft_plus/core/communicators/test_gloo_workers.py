"""A worker of torch's own gloo group does not outlast the interpreter."""

import os
import subprocess
import sys

import pytest

from torchft_plus.core.launch.host.rank_environment import patching_path
from torchft_plus.core.process.recorder_notes import VARIABLE
from torchft_plus.core.process.verify_orders import STOCK_VARIABLE

# The first rank's worker holds the last reference to the tensor, and is still freeing it when the script ends.
SCRIPT = """
import threading, time, weakref
from concurrent.futures import ThreadPoolExecutor
import torch, torch.distributed as dist

def free_slowly(_):
    began.set()
    end_s = time.thread_time() + 0.1
    while time.thread_time() < end_s:
        pass
    print("freed", flush=True)

store, began = dist.HashStore(), threading.Event()
with ThreadPoolExecutor(2) as pool:
    groups = list(pool.map(lambda rank: dist.ProcessGroupGloo(store, rank, 2), range(2)))
tensor = torch.ones(1)
reference = weakref.ref(tensor, free_slowly)
groups[0].allreduce([tensor])
del tensor
groups[1].allreduce([torch.ones(1)]).wait()
assert began.wait(60)
"""
OF_MANAGER = """
from torchft_plus.core.manager.end import process_end
process_end.end_with_process(type("Ending", (), {"end": lambda self, reason: None})())
"""


@pytest.mark.variants(ci=1)
@pytest.mark.slow
@pytest.mark.parametrize("job", ["ours", "stock"])
def test_a_script_that_ends_while_a_worker_frees_a_tensor_exits_normally(job):
    environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo"}
    if job == "stock":
        environment |= patching_path(environment) | {STOCK_VARIABLE: "1", VARIABLE: "patches_trainers=0"}
    script = OF_MANAGER + SCRIPT if job == "ours" else SCRIPT
    done = subprocess.run(
        [sys.executable, "-c", script], env=environment, capture_output=True, text=True, timeout=100
    )
    assert (done.returncode, done.stdout) == (0, "freed\n"), done.stderr
