"""The donor or the joiner of ``bench fetch``."""

from __future__ import annotations

import gc
import hashlib
import inspect
import time
from typing import Any

import torch
from torch import nn

from benchmarks.harness.channel import Channel
from benchmarks.state.memory import PeakMemory
from benchmarks.state.worker import give_back_freed_memory
from lighthouse.common.messages import Head
from torchft_plus.state import StateRegistry, StateServer, fetch_state

HEAD = Head(1, 1)
WIDTH = 1024


def make(state: dict[str, int], seed: int, trained: bool) -> StateRegistry:
    """Return frozen layers with adapters, or ``count`` tensors of ``size_bytes``."""
    torch.manual_seed(seed)
    registry = StateRegistry()
    if "count" in state:
        tensors = {str(index): torch.rand(state["size_bytes"] // 4) for index in range(state["count"])}
        registry.register_tensors("small", lambda: tensors)
        return registry
    model = nn.ModuleList(nn.Linear(WIDTH, WIDTH).requires_grad_(False) for _ in range(state["layers"]))
    for layer in model:
        layer.down, layer.up = nn.Parameter(torch.rand(1, WIDTH)), nn.Parameter(torch.rand(WIDTH, 1))
    adapters = [one for one in model.parameters() if one.requires_grad]
    optimizer = torch.optim.AdamW(adapters)
    if trained:
        sum(one.square().sum() for one in adapters).backward()
        optimizer.step()
    registry.register_module("model", model)
    registry.register_optimizer("optimizer", optimizer)
    return registry


def digest(registry: StateRegistry) -> str:
    """Hash the tensors without the product's checksums."""
    found = hashlib.sha1()
    for _, entry in registry.snapshot().entries:
        found.update(entry.local.numpy().tobytes())
    return found.hexdigest()


AS_A_MANAGER = {"_hashes_once": True} if "_hashes_once" in inspect.signature(fetch_state).parameters else {}
"""An earlier release, which may be the baseline, lacks that argument."""


def fetch(state: dict[str, int], same_base: bool, address: str) -> dict[str, Any]:
    """Fetch into a new registry, as a restarted group does."""
    registry = make(state, 0 if same_base else 1, trained=False)
    gc.collect()
    give_back_freed_memory()
    peak, began_s = PeakMemory(), time.perf_counter()
    report = fetch_state(registry, HEAD, [address], **AS_A_MANAGER)
    registry.apply_values(report.plan.manifest.values)
    registry.apply_tensors(report.plan)
    return {
        "seconds": time.perf_counter() - began_s,
        "memory": peak.extra_bytes(),
        "bytes": report.size_bytes,
        "state_bytes": report.plan.manifest.size_bytes,
        "digest": digest(registry),
    }


def main() -> None:
    """Answer the bench's commands."""
    channel, server = Channel(), None
    for command in channel:
        if command.pop("call") == "fetch":
            channel.send(**fetch(**command))
            continue
        if server is not None:
            server.close()
        server = StateServer(registry := make(command["state"], 0, trained=True))
        expected = digest(registry)
        gc.collect()
        began_s = time.perf_counter()
        server.pin(HEAD)
        server.publish(HEAD)
        channel.send(address=server.address, seconds=time.perf_counter() - began_s, digest=expected)


if __name__ == "__main__":
    main()
