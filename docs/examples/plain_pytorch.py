"""A plain PyTorch training loop that saves the same model whatever fails.

torchft-plus run configs/plain_pytorch.toml
"""

from __future__ import annotations

from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import torchft_plus as ft

STEPS = 2500


def main() -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)  # Every group starts with the same parameters and data.
    manager = ft.Manager(min_replica_size=1, digest_every=1)
    model = nn.Sequential(nn.Linear(16, 256), nn.ReLU(), nn.Linear(256, 1))
    points = torch.randn(48_000, 16)
    loader = DataLoader(TensorDataset(points, points.sum(dim=1, keepdim=True)), batch_size=32, shuffle=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    replicated, optimizer, loader = ft.prepare(manager, model, optimizer, loader)

    for step in loader.steps(STEPS):  # A restarted group continues at the run's step.
        for inputs, targets in step:  # This includes the batches of a group that is down.
            (replicated(inputs) - targets).square().mean().backward()
        optimizer.step()

    with manager.saving(last=True) as save:  # If the writer dies here, another group takes over.
        if save.is_writer:
            Path("outputs").mkdir(exist_ok=True)
            torch.save(model.state_dict(), "outputs/plain_pytorch.pt")
    manager.shutdown()


if __name__ == "__main__":
    main()
