"""What ``bench rig`` runs on the rig: ``gaps FOLDER KILLS`` or ``steps CHECKOUT``. The last line is the result."""

from __future__ import annotations

import json
import random
import sys
import time
from itertools import pairwise
from pathlib import Path
from statistics import median
from types import SimpleNamespace

TESTS = Path(__file__).resolve().parents[3] / "tests"
BACKENDS = {
    "gloo": ("gloo", ""),
    "nccl, revoke and shrink": ("nccl", ""),
    "nccl, abort and init": ("nccl", "revoke,shrink,grow"),
}


def gaps(folder: str, kills: str) -> object:
    sys.path += [str(TESTS / "e2e"), str(TESTS / "fake_cuda" / "on_rig")]
    from cluster import clusters, started
    from gpu_cluster import GpuCluster

    found: dict[str, list[tuple[float, float]]] = {name: [] for name in BACKENDS}
    for number, (name, (backend, without)) in enumerate([*BACKENDS.items()] * int(kills)):
        for make in clusters(Path(folder) / str(number), GpuCluster):
            cluster = started(
                make,
                list("abc"),
                backend=backend,
                variables={"TORCHFT_PLUS_NCCL_WITH": "shrink,grow", "TORCHFT_PLUS_NCCL_WITHOUT": without},
            )
            cluster.until_step("a", 15)
            time.sleep(random.random() * 0.06)
            normal_s = median(b["time"] - a["time"] for a, b in pairwise(cluster.events("a", "commit")))
            killed = cluster.kill("c")
            cluster.until_step("a", cluster.step("a") + 3)
            cluster.assert_no_step_lost("a")
            back = next(one["time"] for one in cluster.events("a", "commit") if one["contributors"] == 2)
            found[name].append((back - killed, cluster.longest_gap("a", killed, back - 1e-6) - normal_s))
    return found


def steps(checkout: str) -> object:
    sys.path.insert(0, checkout)
    import torch
    from fake_cuda.control import Fake

    from torchft_plus.core.communicators.operation import ended
    from torchft_plus.core.reduce.reducer import GradientReducer

    communicator = SimpleNamespace(
        spec=SimpleNamespace(world_size=3), error=None, shares_queues=False, allreduce=lambda *_: ended()
    )
    fake, rows = Fake(), []
    model = torch.nn.ParameterList(torch.ones(64) for _ in range(800)).cuda()
    reducer = GradientReducer(
        list(model.named_parameters()), bucket_bytes=1024, first_bucket_bytes=1024, check_finite=True
    )
    for parameter in (parameters := list(model)):
        parameter.grad = torch.ones_like(parameter)
    for _ in range(25):
        fake["host_syncs"] = fake["launches"] = 0
        started = time.thread_time()
        reducer.begin(communicator, 1.0)
        for parameter in reversed(parameters):
            for hook in parameter._post_accumulate_grad_hooks.values():
                hook(parameter)
        assert len(reducer.post(communicator).operations) == 200
        reducer.write_back(1.0)
        rows.append((1e3 * (time.thread_time() - started), fake["host_syncs"], fake["launches"]))
    return rows[5:]


if __name__ == "__main__":
    print(json.dumps({"gaps": gaps, "steps": steps}[sys.argv[1]](*sys.argv[2:])))
