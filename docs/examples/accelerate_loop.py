"""An Accelerate loop with gradient accumulation, logging and checkpoints.

torchft-plus run configs/frameworks.toml --launch.command '["python", "docs/examples/accelerate_loop.py"]'
"""

import os

import torch
from accelerate.utils import ProjectConfiguration
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from torchft_plus.integrations.accelerate import Accelerator

folder = os.environ.get("CHECKPOINTS", "outputs/accelerate_loop")
accelerator = Accelerator(
    cpu=not torch.cuda.is_available(),
    gradient_accumulation_steps=2,
    project_config=ProjectConfiguration(folder, automatic_checkpoint_naming=True, total_limit=2),
)
torch.manual_seed(0)
points = torch.randn(8_000, 16)
loader = DataLoader(TensorDataset(points, points.sum(dim=1, keepdim=True)), batch_size=8, shuffle=True)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 1))
model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters()), loader)
accelerator.load_state()  # does nothing if there is no checkpoint

for epoch in loader.epochs(4):  # starts at the run's epoch
    for step in loader.steps():
        for inputs, targets in step:  # includes the batches of a group that is down
            loss = nn.functional.mse_loss(model(inputs), targets)
            accelerator.backward(loss)
        optimizer.step()
        if accelerator.completed_steps % 200 == 0:
            accelerator.print(f"epoch {epoch}, step {accelerator.completed_steps}: loss {loss.item():.4f}")
            accelerator.save_state()
accelerator.end_training()
