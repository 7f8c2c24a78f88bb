"""Times what a group with peers adds to a step apart from the traffic: packing the gradients, and writing the average back.

The communicator claims two members, and sends nothing. The argument is "quick" or "full".
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from statistics import median

import torch

from benchmarks.harness.channel import Channel
from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.local import LocalCommunicator
from torchft_plus.core.communicators.works import OperationWork
from torchft_plus.core.reduce.reducer import GradientReducer


def llama_sizes(width: int, keys: int, hidden: int, layers: int) -> list[int]:
    """Return the number of elements of each parameter."""
    layer = [width, width, *[width * width, width * keys] * 2, *[width * hidden] * 3]
    return [32_000 * width, *layer * layers, width, 32_000 * width]


MODELS = {
    "full": {"1B": llama_sizes(2048, 512, 7168, 16), "2,000 tensors": llama_sizes(256, 256, 768, 222)},
    "quick": {"tiny": llama_sizes(8, 8, 8, 2)},
}


def milliseconds(function: Callable[[], object]) -> float:
    wait = torch.cuda.synchronize if torch.cuda.is_available() else lambda: None
    wait()
    began_s = time.perf_counter()
    function()
    wait()
    return 1000 * (time.perf_counter() - began_s)


def measure(sizes: list[int], members: int) -> dict[str, float]:
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model = torch.nn.ParameterList(torch.ones(size, device=device) for size in sizes)
    gradients = [torch.ones_like(one) for one in model]
    reducer = GradientReducer(list(model.named_parameters()))
    spec = CommunicatorSpec(torch.distributed.HashStore(), 0, members, quorum_id=1, timeout_ms=60_000)
    communicator = LocalCommunicator(spec, make_group=lambda: None)

    def backward() -> None:
        reducer.begin(communicator, 1.0)
        torch.autograd.backward(list(model), gradients)
        OperationWork(reducer.post(communicator).operations, []).wait()

    times = []
    for _ in range(9):
        model.zero_grad()
        times.append((milliseconds(backward), milliseconds(lambda: reducer.write_back(float(members)))))
    packing_ms, write_back_ms = map(median, zip(*times[2:], strict=True))
    return {"packing_ms": packing_ms, "write_back_ms": write_back_ms}


if __name__ == "__main__":
    _figures = {}
    _channel = Channel()
    for _name, _sizes in MODELS[sys.argv[1]].items():
        _lone, _paired = measure(_sizes, 1), measure(_sizes, 2)
        _figures[_name] = {key: _paired[key] - _lone[key] for key in _paired}
    _channel.send(**_figures)
