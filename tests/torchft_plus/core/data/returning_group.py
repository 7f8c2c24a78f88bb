"""A job whose groups may differ in what no state holds, and the same job in plain torch.

As a script it is a group that returns again and again: ``returning_group.py LIGHTHOUSE RETURNS PRECISION``.
"""

import os
import random
import sys
from dataclasses import dataclass
from datetime import timedelta

import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo, prepare
from torchft_plus.core.manager.training.outcome import Ended  # Release 0.4.0 runs this script too.

GROUPS = 2
SAMPLES = 4096
SIZE = 4


@dataclass(frozen=True)
class Script:
    """What a process has in its closures and objects."""

    scale: float = 1.0
    stops_gradient: bool = False
    shift: float = 0.0
    """Is added to the data."""
    momentum: float | None = None
    """That of a BatchNorm, if the model has one."""
    loss_noise: float = 0.0
    data_noise: float = 0.0
    """Comes from the operating system, so nothing can seed it. The same holds for ``loss_noise`` and ``gradient_noise``."""
    gradient_noise: float = 0.0
    dropout: float = 0.0
    precision: str = "float32"
    ramp: float = 0.0
    """Each forward of this process adds that much to ``scale``."""
    accumulate: int = 1
    prunes_every: int = 0
    """After that many steps, the script zeroes the weight whose gradients have been the smallest in this process."""


def unseeded(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(random.SystemRandom().getrandbits(62)))


class Samples:
    def __init__(self, script):
        self._rows = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(0)) + script.shift
        self._noise = script.data_noise

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return self._rows[index] + self._noise * unseeded(6) if self._noise else self._rows[index]


class Training:
    def __init__(self, script):
        self.script, self.forwards = script, 0
        self._scale = script.scale
        norm = nn.Identity() if script.momentum is None else nn.BatchNorm1d(8, momentum=script.momentum)
        self.net = nn.Sequential(
            nn.Linear(5, 8), norm, nn.Tanh(), nn.Dropout(script.dropout), nn.Linear(8, 1)
        )
        generator = torch.Generator().manual_seed(1)
        for parameter in self.net.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)
        self._dtype = torch.bfloat16 if script.precision == "bf16" else torch.float32
        self.net.to(self._dtype)
        if script.stops_gradient:
            self.net[4].bias.register_hook(torch.zeros_like)
        if script.gradient_noise:
            for parameter in self.net.parameters():
                parameter.register_hook(self._shaken)
            self.net[2].register_full_backward_hook(
                lambda module, inputs, outputs: (self._shaken(inputs[0]),)
            )
        self.optimizer = torch.optim.SGD(self.net.parameters(), 0.01)
        self._scores = torch.zeros(8, 5)

    def _shaken(self, gradient):
        """Atomic additions round in float32, and the result is then rounded to the gradient's dtype."""
        return (gradient.float() * (1 + self.script.gradient_noise * unseeded(*gradient.shape))).to(
            gradient.dtype
        )

    def loss(self, model, rows):
        script, rows = self.script, rows.to(self._dtype)
        self.forwards += 1
        with torch.autocast("cpu", enabled=script.precision == "autocast"):
            error = model(rows[:, :5]) - rows[:, 5:]
        error = error + script.loss_noise * unseeded(len(rows), 1) if script.loss_noise else error
        self._scale += script.ramp
        return self._scale * error.float().square().mean()

    @torch.no_grad()
    def after_update(self, step):
        if not self.script.prunes_every or self.net[0].weight.grad is None:
            return
        self._scores += self.net[0].weight.grad.abs()
        if step % self.script.prunes_every == 0:
            self.net[0].weight.mul_(1 - 1e-3 * self._scores / step)


def by_torch_alone(script, steps):
    training, samples = Training(script), Samples(script)
    loaders = [
        iter(DataLoader(samples, SIZE, sampler=DistributedSampler(samples, GROUPS, rank, shuffle=False)))
        for rank in range(GROUPS)
    ]
    for step in range(1, steps + 1):
        training.optimizer.zero_grad()
        for loader in loaders:
            for _ in range(script.accumulate):
                (training.loss(training.net, next(loader)) / GROUPS / script.accumulate).backward()
        training.optimizer.step()
        training.after_update(step)
    return training.net


class Group(Training):
    """One process of a group. ``steps`` has the outcome of each step, and how many forwards it took."""

    def __init__(self, address, index, script):
        super().__init__(script)
        place = {"lighthouse_addr": address, "replica_id": f"replica_{index}", "rank": 0, "world_size": 1}
        self.manager = Manager(
            ProcessGroupGloo(), timeout=timedelta(seconds=60), handle_sigterm=False, **place
        )
        self.steps = []

    @property
    def contributions(self):
        return sum(outcome.contributed for outcome, _ in self.steps)

    def train(self, is_done, with_loader=True):
        """Return how the Manager has ended this group, or None."""
        try:
            for outcome in self._with_loader() if with_loader else self._with_constant_batch():
                if outcome.applied and not outcome.catching_up:
                    self.after_update(outcome.head.step)
                self.steps.append((outcome, self.forwards))
                self.forwards = 0
                if is_done():
                    return None
        except Ended as ended:
            return ended
        finally:
            self.manager.end(None)

    def _with_loader(self):
        accumulate, data = self.script.accumulate, DataLoader(Samples(self.script), SIZE)
        model, optimizer, loader = prepare(
            self.manager,
            self.net,
            self.optimizer,
            data,
            batch="constant",
            accumulate=accumulate,
            seed=0,
            balance=False,
            **({"split_turns": True} if accumulate > 1 else {}),  # Release 0.4.0 does not have this key.
        )
        for step in loader.steps(10**6):
            for rows in step:
                loss = self.loss(model, rows)
                step.add(loss=loss)
                (loss / accumulate).backward()
            optimizer.step()
            yield step.outcome

    def _with_constant_batch(self):
        manager, samples = self.manager, Samples(self.script)
        manager.state.register_module("model", self.net)
        manager.state.register_optimizer("optimizer", self.optimizer)

        def load(microbatch, position):
            return torch.stack(
                [samples[(GROUPS * (SIZE * position + row) + microbatch) % SAMPLES] for row in range(SIZE)]
            )

        def backward(rows, count):
            loss = self.loss(self.net, rows) * len(rows) / count
            loss.backward()
            return loss

        batch = ConstantBatch(
            manager, self.net, GROUPS, load=load, count=lambda all_: sum(map(len, all_)), backward=backward
        )
        while True:
            plan = manager.start_step()
            self.optimizer.zero_grad()
            if (outcome := batch.run(plan)).applied:
                manager.record_or_step([self.optimizer], self.optimizer.step)
            yield outcome


def noisy(precision):
    return Script(gradient_noise=1e-6 if precision == "float32" else 1e-4, dropout=0.2, precision=precision)


if __name__ == "__main__":
    os.environ["NUM_REPLICA_GROUPS"] = str(GROUPS)
    torch.set_num_threads(1)
    for _ in range(int(sys.argv[2])):
        group = Group(sys.argv[1], 1, noisy(sys.argv[3]))
        assert group.train(lambda group=group: group.contributions) is None
