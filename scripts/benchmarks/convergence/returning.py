"""Compares two inner optimizers for a DiLoCo group that returns: a copy of a donor's, and a fresh one.

The groups take turns in one process, in plain torch, so both runs of a seed have the same batches and failures.
Run it as ``PYTHONPATH=scripts python -m benchmarks.convergence.returning``.
"""

from __future__ import annotations

import copy
import random
import statistics
from dataclasses import dataclass

import torch
from torch import nn
from torch.nn.utils import parameters_to_vector

from benchmarks.convergence.worker import (
    LEARNING_RATE,
    MOMENTUM,
    OUTER_RATE,
    WARMUP,
    Transformer,
    batch,
    text,
)

SEEDS = 5
GROUPS = 3
SYNCS = 15
WINDOW = 20
BATCH = 4
HELD_OUT = 256
RETURNS = range(3, SYNCS - 1, 2)
"""In each of these windows one group is killed, and returns at a random inner step. It contributes from the next window."""


@dataclass(frozen=True)
class Result:
    """One run."""

    loss: float
    """Of the final global model, on held-out text."""
    first_update: float
    """The size of a returning group's first update, relative to its donor's in that step."""


class Group:
    """A local model and its inner optimizer."""

    def __init__(self, shared: Transformer) -> None:
        self.model = copy.deepcopy(shared)
        self.inner = torch.optim.AdamW(self.model.parameters(), betas=(0.9, 0.95), fused=True)

    def train(self, tokens: torch.Tensor, step: int) -> float:
        """Take an inner step, and return the norm of its update."""
        fraction = (step + 1) / (SYNCS * WINDOW)
        self.inner.param_groups[0]["lr"] = LEARNING_RATE * min(1, fraction / WARMUP) * max(0.05, 1 - fraction)
        before = parameters_to_vector(self.model.parameters()).detach()
        self.inner.zero_grad()
        self.model(tokens).backward()
        nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
        self.inner.step()
        return float(torch.dist(parameters_to_vector(self.model.parameters()).detach(), before))


def run(seed: int, source: torch.Tensor, held_out: torch.Tensor, from_donor: bool) -> Result:
    """Train with the failures of ``seed``."""
    torch.manual_seed(seed)
    chance = random.Random(seed)
    shared = Transformer()
    outer = torch.optim.SGD(shared.parameters(), lr=OUTER_RATE, momentum=MOMENTUM, nesterov=True)
    groups = [Group(shared) for _ in range(GROUPS)]
    ratios: list[float] = []
    for sync in range(SYNCS):
        victim, donor = chance.sample(range(GROUPS), 2)
        first = sync * WINDOW
        returns_at = first + chance.randrange(WINDOW) if sync in RETURNS else None
        training = [index for index in range(GROUPS) if returns_at is None or index != victim]
        contributors = [groups[index].model for index in training]
        for step in range(first, first + WINDOW):
            if step == returns_at:
                groups[victim] = Group(shared)
                training.append(victim)
                if from_donor:
                    groups[victim].inner.load_state_dict(copy.deepcopy(groups[donor].inner.state_dict()))
            norms = {
                index: groups[index].train(batch(source, (seed, index, step), BATCH), step)
                for index in training
            }
            if step == returns_at:
                ratios.append(norms[victim] / norms[donor])
        for name, parameter in shared.named_parameters():
            local = torch.stack([model.get_parameter(name) for model in contributors])
            parameter.grad = (parameter - local.mean(0)).detach()
        outer.step()
        for group in groups:
            group.model.load_state_dict(shared.state_dict())
    with torch.no_grad():
        return Result(float(shared(held_out)), statistics.mean(ratios))


def main() -> None:
    """Print the results of each seed, and the mean difference."""
    torch.set_num_threads(1)
    source = text(1)
    held_out = batch(text(0), (0,), HELD_OUT)
    gains: list[float] = []
    for seed in range(SEEDS):
        copied = run(seed, source, held_out, from_donor=True)
        fresh = run(seed, source, held_out, from_donor=False)
        gains.append(fresh.loss - copied.loss)
        print(f"seed {seed}: donor's {copied}, fresh {fresh}", flush=True)
    error = statistics.stdev(gains) / SEEDS**0.5
    print(
        f"the donor's optimizer lowers the loss by {statistics.mean(gains):.4f} (standard error {error:.4f})"
    )


if __name__ == "__main__":
    main()
