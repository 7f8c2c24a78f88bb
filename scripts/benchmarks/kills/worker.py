"""One group of ``bench kills``, under any of the systems. A sleep stands in for the device.

Each commit appends a line to ``commits`` in the job's folder. A killed group's next process sleeps until the time in
``back.GROUP``, so a restart takes equally long under every system.
"""

from __future__ import annotations

import json
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.dead_nic import network
from benchmarks.goodput.checkpoint_worker import Checkpoint
from benchmarks.systems.managers import Membership, TorchftTuning, mlp, sgd, torchft_system
from benchmarks.systems.trainer import allreduce_gradients

WIDTH = 8
SAMPLES = 100_000


@dataclass(frozen=True, slots=True)
class Setup:
    """The job, as the bench passes it in ``BENCH_SETUP``."""

    folder: str
    system: str
    groups: int
    """Without the spares."""
    step_s: float
    batch: str
    micro_batches: int
    checkpoint_every: int
    lighthouse: str
    tuning: dict[str, float]
    has_data_network: bool

    @staticmethod
    def read() -> Setup:
        return Setup(**json.loads(os.environ["BENCH_SETUP"]))


class Group:
    """The training loop of each system, over the same model."""

    def __init__(self, setup: Setup, index: int) -> None:
        self._setup = setup
        self._index = index
        self._address: str | None = None
        self._folder = Path(setup.folder)
        self._module = mlp([WIDTH, WIDTH])
        self._optimizer = sgd(self._module)

    def run(self) -> None:
        """Wait out the restart delay, and train until killed."""
        if self._setup.system != "torchft_plus":
            os.setsid()  # As under our launcher. A busy Linux shares its CPUs out by session.
        if self._setup.has_data_network:
            self._address = network.join(self._index)
        back = self._folder / f"back.{self._index}"
        if back.exists():
            time.sleep(max(0.0, float(back.read_text()) - time.monotonic()))
        loops = {"torchft_plus": self._ours, "torchft": self._torchft, "torchrun": self._torchrun}
        loops[self._setup.system]()

    def _ours(self) -> None:
        import torchft_plus as ft

        setup = self._setup
        is_constant = setup.batch == "constant"
        samples = torch.randn(SAMPLES, WIDTH, generator=torch.Generator().manual_seed(0))
        manager = ft.Manager(hostname=self._address)
        model, optimizer, loader = ft.prepare(
            manager,
            self._module,
            self._optimizer,
            DataLoader(TensorDataset(samples)),
            batch=setup.batch,
            virtual_groups=setup.groups * setup.micro_batches if is_constant else None,
        )
        for step in loader.steps():
            for (inputs,) in step:
                self._compute(model, inputs)
            optimizer.step()
            outcome = manager.last_outcome
            if outcome.applied and not outcome.catching_up:
                batches = outcome.micro_batches / setup.micro_batches if is_constant else outcome.contributors
                self._note(outcome.head.step, batches)

    def _torchft(self) -> None:
        member = Membership(f"replica_{self._index}", self._setup.lighthouse, min_replicas=1)
        tuning = TorchftTuning(**self._setup.tuning)
        system = torchft_system(member, tuning, model=self._module, optimizer=self._optimizer)
        manager = system.manager
        optimizer = system.optimizer(manager, self._optimizer)
        while True:
            optimizer.zero_grad()
            before = manager.current_step()
            self._compute(self._module, torch.randn(1, WIDTH))
            allreduce_gradients(system, self._module)
            optimizer.step()
            if manager.current_step() > before and manager.is_participating():
                self._note(manager.current_step(), manager.num_participants())

    def _torchrun(self) -> None:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # A fork inherits torchrun's handler.
        checkpoint = Checkpoint(self._folder / "checkpoint.pt")
        step = 0
        if (state := checkpoint.load()) is not None:
            self._module.load_state_dict(state["model"])
            step = state["step"]
        distributed.init_process_group("gloo")
        model = nn.parallel.DistributedDataParallel(self._module)
        while True:
            self._optimizer.zero_grad()
            self._compute(model, torch.randn(1, WIDTH))
            self._optimizer.step()
            step += 1
            if self._index == 0 and step % self._setup.checkpoint_every == 0:
                checkpoint.save({"model": self._module.state_dict(), "step": step})
            self._note(step, self._setup.groups)

    def _compute(self, model: nn.Module, inputs: torch.Tensor) -> None:
        loss = model(inputs).square().mean()
        time.sleep(self._setup.step_s / self._setup.micro_batches)
        loss.backward()

    def _note(self, step: int, batches: float) -> None:
        line = {"group": self._index, "pid": os.getpid(), "time": time.monotonic(), "step": step}
        with (self._folder / "commits").open("a") as commits:
            commits.write(json.dumps(line | {"batches": batches}) + "\n")


if __name__ == "__main__":
    name = os.environ.get("REPLICA_ID") or os.environ["RANK"]
    Group(Setup.read(), int(name.removeprefix("replica_"))).run()
