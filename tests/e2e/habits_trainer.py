"""Typical training loops, for tests that kill them. TRAINER_HABIT names what the loop does besides plain training.

Environment: what Manager reads, TRAINER_STEPS and TRAINER_STEP_MS as in ``trainer.py``, and TRAINER_ENDING (how this
process ends after TRAINER_ENDING_AFTER steps of its own, on rank TRAINER_ENDING_RANK; empty: not at all),
TRAINER_HABIT_RANK (only this rank does what comes after a step; empty: all).
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from typing import NoReturn

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler as lrs
from torch.optim import swa_utils

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

HABIT = os.environ["TRAINER_HABIT"]


class Container(torch.optim.Optimizer):
    """Several optimizers that step together; each has its own schedule."""

    def __init__(self, optimizers: list[torch.optim.Optimizer]) -> None:
        self.optimizers = optimizers
        super().__init__([p for one in optimizers for g in one.param_groups for p in g["params"]], {})

    def step(self, closure: Callable[[], float] | None = None) -> None:  # type: ignore[override]
        for one in self.optimizers:
            one.step()

    def zero_grad(self, set_to_none: bool = True) -> None:
        for one in self.optimizers:
            one.zero_grad(set_to_none)


SCHEDULES: list[Callable[[torch.optim.Optimizer], lrs.LRScheduler]] = [
    lambda o: lrs.LambdaLR(o, lambda n: 0.99**n),
    lambda o: lrs.MultiplicativeLR(o, lambda n: 0.99),
    lambda o: lrs.StepLR(o, 7),
    lambda o: lrs.MultiStepLR(o, [11, 23, 45]),
    lambda o: lrs.ExponentialLR(o, 0.99),
    lambda o: lrs.PolynomialLR(o, 2_000),
    lambda o: lrs.CosineAnnealingLR(o, 400),
    lambda o: lrs.CosineAnnealingWarmRestarts(o, 9),
    lambda o: lrs.OneCycleLR(o, 0.02, total_steps=100_000),
    lambda o: lrs.CyclicLR(o, 0.001, 0.02, step_size_up=8),
    lambda o: lrs.ReduceLROnPlateau(o, patience=3),
    lambda o: lrs.SequentialLR(o, [lrs.LinearLR(o, total_iters=4), lrs.CosineAnnealingLR(o, 600)], [4]),
    lambda o: lrs.ChainedScheduler([lrs.ConstantLR(o, 0.5, 10), lrs.ExponentialLR(o, 0.99)]),
    lambda o: swa_utils.SWALR(o, swa_lr=0.001, anneal_epochs=30),
]


def ema_of(model: nn.Module) -> swa_utils.AveragedModel:
    return swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))


class Boom(Exception):
    """Simulates a bug in a script."""


def boom(*_: object) -> None:
    raise Boom("a mistake in the script")


class Ending:
    """Ends this process in the way that TRAINER_ENDING names, within a step."""

    def __init__(self, manager: Manager) -> None:
        rank = os.environ.get("RANK", "0")
        mine = rank == os.environ.get("TRAINER_ENDING_RANK", "0")
        self._how = os.environ.get("TRAINER_ENDING", "") if mine else ""
        self._left = int(os.environ.get("TRAINER_ENDING_AFTER", "5"))
        self._manager = manager

    def due(self) -> str:
        """Called once per step: how to exit in this step, if at all."""
        if not self._how or not self._manager.is_participating():
            return ""
        self._left -= 1
        return self._how if self._left < 0 else ""

    def within_forward(self, how: str) -> None:
        """Before the loss is computed."""
        if how == "forward":
            boom()
        elif how == "exit":
            sys.exit(3)
        elif how == "exit at once":
            os._exit(4)
        elif how == "interrupt":
            raise KeyboardInterrupt
        elif how == "loader":
            workers = torch.utils.data.DataLoader(Broken(), num_workers=1, multiprocessing_context="fork")
            next(iter(workers))
        elif how == "thread":
            thread = threading.Thread(target=boom)
            thread.start()
            thread.join()
        elif how == "lingering thread":
            threading.Thread(target=time.sleep, args=(1_000,)).start()
            boom()
        elif how == "wait":  # blocks in our code: no peer joins this step
            signal.signal(signal.SIGALRM, boom)
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            self._manager.finish_step = self._wait_for_ever  # type: ignore[method-assign]

    def _wait_for_ever(self, *_: object, **__: object) -> NoReturn:
        while True:
            self._manager._runtime.mailbox.wait(self._manager._runtime.mailbox.mark(), 1_000)

    def within_backward(self, how: str, loss: torch.Tensor) -> None:
        """Before the backward runs."""
        if how == "backward":
            loss.register_hook(boom)

    def within_optimizer(self, how: str, optimizer: torch.optim.Optimizer) -> None:
        """Before the optimizer steps."""
        if how == "optimizer":
            optimizer.register_step_post_hook(boom)


class Broken(torch.utils.data.Dataset[torch.Tensor]):
    """Data that cannot be read."""

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> torch.Tensor:
        raise Boom("a bad file")


class Loop:
    """A training loop with one habit."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        timeout = timedelta(milliseconds=int(os.environ.get("TRAINER_TIMEOUT_MS", "20000")))
        self.manager = Manager(ProcessGroupGloo(), min_replica_size=1, timeout=timeout, digest_every=1)
        width = len(SCHEDULES)
        self.model = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 1))
        if HABIT == "schedules":
            self.model = nn.Sequential(*[nn.Linear(4, 4) for _ in range(width)])
        self.manager.state.register_module("model", self.model)
        self.replicated = DistributedDataParallel(self.manager, self.model)
        self.schedules: list[lrs.LRScheduler] = []
        self.average = ema_of(self.model)
        self.optimizer = Optimizer(self.manager, self._inner())
        if HABIT == "average by hand":
            self.manager.state.register_module("average", self.average)
        elif HABIT == "average by hook":
            self.manager.state.register_module("average", self.average, advanced_by_optimizer=True)
            self.optimizer.optim.register_step_post_hook(
                lambda *_: self.average.update_parameters(self.model)
            )

    def _inner(self) -> torch.optim.Optimizer:
        if HABIT != "schedules":
            return torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.9)
        parts = [torch.optim.SGD(layer.parameters(), lr=0.01, momentum=0.9) for layer in self.model]
        self.schedules = [make(part) for make, part in zip(SCHEDULES, parts, strict=True)]
        return Container(parts)

    def run(self) -> None:
        manager, ending = self.manager, Ending(self.manager)
        while manager.current_step() < int(os.environ.get("TRAINER_STEPS", "1000000")):
            step = manager.current_step()
            time.sleep(int(os.environ.get("TRAINER_STEP_MS", "20")) / 1000)
            generator = torch.Generator().manual_seed(1_000 * step + sum(manager.replica_id().encode()))
            batch = torch.randn(8, 4, generator=generator)
            self.optimizer.zero_grad()
            how = ending.due()
            ending.within_forward(how)
            if HABIT == "sam":
                self._sam(batch)
            else:
                loss = self.loss(batch)
                ending.within_backward(how, loss)
                loss.backward()
            ending.within_optimizer(how, self.optimizer.optim)
            self.optimizer.step()
            if manager.current_step() > step:
                self.after(step)
        manager.shutdown()

    def loss(self, batch: torch.Tensor) -> torch.Tensor:
        return (self.replicated(batch) - batch.sum(1, keepdim=True)).square().mean()

    def _sam(self, batch: torch.Tensor) -> None:
        with self.replicated.no_sync():
            self.loss(batch).backward()
        with torch.no_grad():
            saved = [parameter.clone() for parameter in self.model.parameters()]
            for parameter in self.model.parameters():
                parameter.add_(0.01 * parameter.grad)  # type: ignore[operator]
                parameter.grad = None
        time.sleep(0.01)
        self.loss(batch).backward()
        with torch.no_grad():
            for parameter, was in zip(self.model.parameters(), saved, strict=True):
                parameter.copy_(was)

    def after(self, step: int) -> None:
        if os.environ.get("TRAINER_HABIT_RANK", os.environ["RANK"]) != os.environ["RANK"]:
            return
        for schedule in self.schedules:
            if isinstance(schedule, lrs.ReduceLROnPlateau):
                schedule.step(1.0)
            else:
                schedule.step()
        if HABIT == "average by hand":
            self.average.update_parameters(self.model)
        elif HABIT == "clipping":
            with torch.no_grad():
                for parameter in self.model.parameters():
                    parameter.clamp_(-0.2, 0.2)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s.%(msecs)03d %(message)s", datefmt="%H:%M:%S")
    torch.set_num_threads(1)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    sys.exit(Loop().run())
