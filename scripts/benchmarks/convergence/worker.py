"""One replica group of ``bench convergence``: a small transformer on synthetic text, with DiLoCo or per-step sync.

Each commit emits a line: ``batches`` committed by all groups; ``contributors``; ``loss`` of the shared parameters on
held-out text, when due and this group's turn to evaluate; ``refused``, the inner steps that this process lost.
"""

from __future__ import annotations

import random
import threading
import time
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from benchmarks.harness.channel import Channel
from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.semi_sync.fragment import Fragment
from torchft_plus.core.semi_sync.outer_loop import OuterLoop
from torchft_plus.core.semi_sync.schedule import Schedule
from torchft_plus.titan.assets import documents

VOCABULARY = 128
"""Bytes of ASCII text."""
WIDTH, HEADS, LAYERS, LENGTH, BATCH = 48, 4, 2, 64, 8
LEARNING_RATE, OUTER_RATE, MOMENTUM, WARMUP = 3e-3, 0.7, 0.9, 0.03
TEXTS, HELD_OUT = 1500, 64


class Block(nn.Module):
    """One layer."""

    def __init__(self) -> None:
        super().__init__()
        self.before, self.middle = nn.LayerNorm(WIDTH), nn.LayerNorm(WIDTH)
        self.mix, self.out = nn.Linear(WIDTH, 3 * WIDTH), nn.Linear(WIDTH, WIDTH)
        self.up, self.down = nn.Linear(WIDTH, 4 * WIDTH), nn.Linear(4 * WIDTH, WIDTH)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Preserves the shape (batch, length, width)."""
        parts = self.mix(self.before(x)).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        mixed = functional.scaled_dot_product_attention(parts[0], parts[1], parts[2], is_causal=True)
        x = x + self.out(mixed.transpose(1, 2).flatten(-2))
        return x + self.down(functional.gelu(self.up(self.middle(x))))


class Transformer(nn.Module):
    """Predicts the next byte."""

    def __init__(self) -> None:
        super().__init__()
        self.bytes, self.places = nn.Embedding(VOCABULARY, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.layers = nn.ModuleList(Block() for _ in range(LAYERS))
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """Mean loss of (batch, length + 1) tokens."""
        inputs, targets = tokens[:, :-1], tokens[:, 1:]
        x = self.bytes(inputs) + self.places.weight
        for layer in self.layers:
            x = layer(x)
        return functional.cross_entropy(self.head(self.norm(x)).flatten(0, 1), targets.flatten())


def text(seed: int) -> torch.Tensor:
    """A long text as bytes."""
    return torch.tensor(list(" ".join(documents(seed, TEXTS)).encode("ascii")), dtype=torch.int64)


def batch(source: torch.Tensor, key: tuple[int, ...], size: int) -> torch.Tensor:
    """``size`` samples of the text, determined by the key."""
    chance = random.Random(str(key))
    starts = [chance.randrange(len(source) - LENGTH - 1) for _ in range(size)]
    return torch.stack([source[start : start + LENGTH + 1] for start in starts])


class Group:
    """This process's model, data and reporting."""

    def __init__(self, channel: Channel, options: dict[str, Any]) -> None:
        self.channel, self.options = channel, options
        torch.manual_seed(options["seed"])
        self.model = Transformer()
        self.inner = torch.optim.AdamW(self.model.parameters(), lr=LEARNING_RATE)
        self.text = text(2 * options["seed"] + 1)
        self.held_out = batch(text(0), (0,), HELD_OUT)
        self.name = str(options["share"])
        self.manager = Manager(
            ProcessGroupGloo(),
            rank=0,
            world_size=1,
            lighthouse_addr=options["lighthouse"],
            replica_id=f"replica_{self.name}",
            job_id="bench",
        )
        self.position = 0
        self.refused = 0

    @property
    def committed(self) -> int:
        """Batches that all groups have committed."""
        return sum(self.manager.positions.values())

    def prepare(self) -> None:
        """Set the learning rate, and clear the gradients."""
        fraction = self.committed / self.options["budget"]
        for group in self.inner.param_groups:
            group["lr"] = LEARNING_RATE * min(1.0, (fraction + 1e-3) / WARMUP) * max(0.05, 1.0 - fraction)
        self.inner.zero_grad()

    def load(self, share: int, position: int) -> torch.Tensor:
        """A batch of the training text."""
        return batch(self.text, (self.options["seed"], share, position), BATCH)

    def backward(self, tokens: torch.Tensor, batches: float) -> torch.Tensor:
        """Forward and backward of one of several batches, plus emulated device time."""
        began = time.monotonic()
        (loss := self.model(tokens) / batches).backward()
        time.sleep(max(0.0, self.options["step_s"] - (time.monotonic() - began)))
        return loss

    def train_batch(self) -> None:
        """The gradient of the next batch of this group."""
        self.backward(self.load(self.options["share"], self.position), 1)
        self.position += 1

    def elastic_step(self, plan: StepPlan) -> StepOutcome:
        """Each live group contributes its own batch."""
        if plan.catching_up:
            return self.manager.finish_step()
        self.position = self.manager.positions.get(self.name, 0)
        self.train_batch()
        return self.manager.finish_step(positions={self.name: self.position})

    def tell(self, before: int, contributors: int) -> None:
        """Report a commit."""
        after, every = self.committed, self.options["validate_every"]
        line: dict[str, Any] = {"batches": after, "contributors": contributors, "refused": self.refused}
        due = after // every > before // every or after >= self.options["budget"]
        if due and self.manager.participating_rank() == 0:
            with torch.no_grad():
                line["loss"] = float(self.model(self.held_out))
        self.channel.send(**line)

    def run_steps(self) -> None:
        """Gradients are averaged in each step."""
        manager = self.manager
        manager.state.register_module("model", self.model)
        manager.state.register_optimizer("optimizer", self.inner)
        if shards := self.options["shards"]:
            step = ConstantBatch(
                manager, self.model, shards, load=self.load, count=len, backward=self.backward
            ).run
        else:
            manager.attach(GradientReducer(list(self.model.named_parameters())))
            step = self.elastic_step
        in_sync = False
        while self.committed < self.options["budget"]:
            plan = manager.start_step()
            before = self.committed
            self.prepare()
            outcome = step(plan)
            if outcome.refused:
                self.refused += in_sync
                in_sync = False
                continue
            if outcome.applied:
                nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
                manager.record_or_step([self.inner], self.inner.step)
            in_sync = in_sync or outcome.contributed
            if not plan.catching_up:
                self.tell(before, outcome.contributors)

    def run_windows(self) -> None:
        """DiLoCo."""
        manager = self.manager
        named = list(self.model.named_parameters())
        outer = torch.optim.SGD([p for _, p in named], lr=OUTER_RATE, momentum=MOMENTUM, nesterov=True)
        window = self.options["sync_every"]
        loop = OuterLoop(manager, [Fragment(named, outer)], Schedule(window))
        loop.open()
        self.position = manager.positions.get(self.name, 0)
        while self.committed < self.options["budget"]:
            before = self.committed
            partial = loop.joined
            self.prepare()
            self.train_batch()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.inner.step()
            outcome = loop.inner_step_done(positions={self.name: self.position})
            if outcome is None:
                continue
            if outcome.refused or not outcome.contributed:
                self.refused += 0 if partial else window
                self.position = manager.positions.get(self.name, 0)
            if not outcome.refused:
                self.tell(before, outcome.contributors)


def main() -> None:
    """Train until the budget is used, or the channel closes."""
    channel = Channel()
    options = channel.receive()
    channel.end_with_bench()
    torch.set_num_threads(1)
    group = Group(channel, options)
    if options["sync_every"] > 1:
        group.run_windows()
    else:
        group.run_steps()
    group.manager.shutdown()
    channel.send(ended=True, refused=group.refused)
    threading.Event().wait()  # the bench closes the channel


if __name__ == "__main__":
    main()
