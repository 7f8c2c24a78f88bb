"""Raises a ``SettingsError`` after TRAINER_STEPS steps: on rank TRAINER_FIRST at once, elsewhere once TRAINER_GO exists."""

import os
import time
from pathlib import Path

import torch

import torchft_plus as ft

manager, model = ft.Manager(), torch.nn.Linear(1, 1)
model, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), 0.1))
while manager.current_step() < int(os.environ["TRAINER_STEPS"]):
    optimizer.zero_grad()
    model(torch.ones(1)).sum().backward()
    optimizer.step()
Path(f"{os.environ['TRAINER_GO']}-{os.environ['RANK']}").touch()
awaited = f"-{1 - int(os.environ['RANK'])}" if os.environ["RANK"] == os.environ["TRAINER_FIRST"] else ""
deadline = time.monotonic() + 100
while not Path(os.environ["TRAINER_GO"] + awaited).exists():
    assert time.monotonic() < deadline
    time.sleep(0.01)
raise ft.SettingsError("a setting is not supported")
