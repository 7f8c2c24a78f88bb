"""Jobs whose order of samples depends on how their loaders are seeded. One process plays both ranks.

As a script it runs each to its end, and leaves a checkpoint of step ``SAVED`` and the samples of every step.
Release 0.4.0 has written ``tests/compat/fixtures/0.4.0/orders.tar.xz`` in that way.
"""

import contextlib
import json
import os
import random
import sys
from collections import defaultdict
from pathlib import Path

import accelerate
import lightning
import torch
import transformers
from support.ports import free_port
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

import torchft_plus
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

ROWS, SAVED, STEPS = 20, 13, 25


class Shuffled(IterableDataset):
    def __init__(self, rank=0, ranks=1):
        self.part, self.generator = slice(rank, None, ranks), random.Random(0)

    def __iter__(self):
        rows = self.generator.sample(torch.randperm(ROWS).tolist(), ROWS)[self.part]
        while rows:
            yield {"x": float(rows.pop(random.randrange(len(rows))))}


class Told(Shuffled):
    def set_epoch(self, epoch): ...


def plain(manager, folder, resumes, note, make):
    model, loader = torchft_plus.prepare(manager, torch.nn.Linear(1, 1), make, batch="constant")
    if resumes:
        manager.load_progress(torch.load(folder / "progress.pt"))
    for step in loader.steps(STEPS):
        for batch in step:
            model(note(batch["x"])).sum().backward()
        if manager.current_step() == SAVED:
            torch.save(manager.progress(), folder / "progress.pt")


def trainer(manager, folder, resumes, note, data):
    class Model(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(note(x)).sum()}

    options = {
        "max_steps": STEPS,
        "save_steps": SAVED,
        "per_device_train_batch_size": 1,
        "disable_tqdm": True,
    }
    arguments = transformers.TrainingArguments(folder / str(resumes), use_cpu=True, **options)
    checkpoint = str(folder / f"False/checkpoint-{SAVED}") if resumes else None
    Trainer(Model(1, 1), arguments, train_dataset=data(), manager=manager).train(checkpoint)


def with_lightning(manager, folder, resumes, note, data):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(1, 1)

        def train_dataloader(self):
            return DataLoader(data(self.global_rank, self.trainer.world_size))

        def on_train_epoch_start(self):
            self.trainer.train_dataloader.dataset.set_epoch(self.current_epoch)

        def training_step(self, batch):
            return self.net(note(batch["x"])).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.001)

    saver = lightning.pytorch.callbacks.ModelCheckpoint(folder, "saved", every_n_train_steps=SAVED)
    options = {"max_steps": STEPS, "logger": False, "callbacks": [saver], "enable_progress_bar": False}
    lightning.Trainer(strategy=FaultTolerantStrategy(manager), accelerator="cpu", **options).fit(
        Module(), ckpt_path=folder / "saved.ckpt" if resumes else None
    )


class Sampled(RandomSampler): ...


def rows():
    return [{"x": float(row)} for row in range(ROWS)]


JOBS = {
    "plain stream": (plain, lambda *place: DataLoader(Shuffled(*place))),
    "plain stream with set_epoch": (plain, lambda *place: DataLoader(Told(*place))),
    "plain sampler": (plain, lambda rank, _: DataLoader(rows()[rank::2], sampler=Sampled(range(ROWS // 2)))),
    "trainer rows": (trainer, rows),
    "trainer stream": (trainer, Shuffled),
    "trainer stream with set_epoch": (trainer, Told),
    "lightning stream": (with_lightning, Told),
}


def run(name, folder, resumes):
    seen, (job, data) = defaultdict(list), JOBS[name]
    os.environ.update(NUM_REPLICA_GROUPS="2")
    if job is with_lightning:
        os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1")
        os.environ.update(MASTER_PORT=str(free_port()))
    folder.mkdir(exist_ok=True)
    torch.manual_seed(0)
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(
            LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
        )
        manager = torchft_plus.Manager(
            lighthouse_addr=server.address(), replica_id="replica_0", handle_sigterm=False
        )
        stack.callback(manager.shutdown)
        job(
            manager,
            folder,
            resumes,
            lambda x: seen[manager.current_step()].append(x.item()) or x.float(),
            data,
        )
    accelerate.state.AcceleratorState._reset_state(True)
    return list(seen.values())


if __name__ == "__main__":
    out, mode = Path(sys.argv[1]), sys.argv[2]
    orders = {name: run(name, out / name, mode == "resumed") for name in JOBS}
    (out / f"{mode}.json").write_text(json.dumps(orders))
