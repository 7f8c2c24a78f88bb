"""A ported script. It trains twice, and saves the weights beside those of the same loop in plain torch."""

import copy
import os

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

import torchft_plus as ft

if "RANK" in os.environ:
    dist.init_process_group("gloo")
torch.manual_seed(0)
data, first = TensorDataset(torch.randn(24, 4)), torch.nn.Linear(4, 1)


def train(model, optimizer, loader):
    for (inputs,) in loader:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()


stock = copy.deepcopy(first)
train(stock, torch.optim.SGD(stock.parameters(), 0.1), DataLoader(data, 4))
for _ in range(2):
    manager, model = ft.Manager(), copy.deepcopy(first)
    with pytest.raises(ft.SettingsError, match="splits its data for 2 groups"):
        ft.CommittedDataLoader(manager, data, groups=2)
    loader = DataLoader(data, 4 // manager.data_world_size())
    train(*ft.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1), loader))
    manager.shutdown()
if manager.is_writer():
    torch.save([model.state_dict(), stock.state_dict()], "weights.pt")
if "RANK" not in os.environ:
    ft.DistributedSampler(data, 0, 3)
    with pytest.raises(ft.SettingsError, match="splits its data for 3 groups"):
        ft.Manager().start_step()
