"""``gpu_front_ends.py FOLDER FEW MANY``: counts the work of one step in each front end of scripts.

A lone group trains FEW and MANY tensors, and the stock job MANY. Each runs in a fork, and appends to FOLDER/counts.jsonl.
"""

import contextlib
import json
import multiprocessing
import os
import sys
import threading
from pathlib import Path

import lightning
import torch
import transformers
from fake_cuda.control import Fake
from support.ports import free_port
from torch import nn
from torch.utils.data import DataLoader

import torchft_plus as ft
from lighthouse.server.threaded import LighthouseServer
from torchft_plus.integrations.lightning import FaultTolerantStrategy
from torchft_plus.integrations.transformers import Trainer

FOLDER = Path(sys.argv[1])
ACCUMULATE = 2
COUNTED_STEP = 7
"""The first step without a deep check of the state."""
DATA = [{"x": torch.ones(4), "labels": torch.ones(4, dtype=torch.int64)}] * 64


class Meter:
    """Counts the work of ``COUNTED_STEP``, and then ends the process."""

    def __init__(self, job):
        self._job = job
        self._fake = Fake()
        self._steps = 0
        self._calls = 0
        self._waits_at_forwards = []

    def forward_begins(self):
        self._waits_at_forwards.append(self._fake["host_syncs"])

    def step_ended(self):
        self._steps += 1
        if self._steps == COUNTED_STEP - 1:
            self._fake["host_syncs"] = self._fake["launches"] = 0
            threading.setprofile_all_threads(self._profile)
        elif self._steps == COUNTED_STEP:
            first, *_, last = self._waits_at_forwards[-ACCUMULATE:]
            counts = {
                "waits": self._fake["host_syncs"],
                "waits_between_batches": last - first,
                "launches": self._fake["launches"],
                "calls": self._calls,
            }
            with (FOLDER / "counts.jsonl").open("a") as file:
                print(json.dumps(self._job | counts), file=file)
            os._exit(0)

    def _profile(self, frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(ft.__path__[0]):
            self._calls += threading.current_thread().name.startswith(("Main", "Dummy"))


class Net(nn.Module):
    """Has ``tensors`` trained parameters, a few frozen ones, and buffers of two dtypes."""

    def __init__(self, tensors, forward_begins):
        super().__init__()
        self.trained = nn.ParameterList(torch.ones(4) for _ in range(tensors))
        self.frozen = nn.ParameterList(torch.ones(4) for _ in range(4)).requires_grad_(False)
        for number in range(tensors // 2):
            self.register_buffer(
                f"buffer{number}", torch.zeros(4, dtype=(torch.float32, torch.int64)[number % 2])
            )
        self._forward_begins = forward_begins

    def forward(self, x, labels, **loss_options):
        self._forward_begins()
        total = (x * torch.stack(list(self.trained)).sum(0)).sum()
        return {"loss": total / loss_options.get("num_items_in_batch", 1)}


def on_gpu(batch):
    return {name: value.cuda(non_blocking=True) for name, value in batch.items()}


def plain_loop(net, meter, is_ours):
    model = net.cuda()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    if is_ours:
        manager = ft.Manager()
        model = ft.DistributedDataParallel(manager, net)
        optimizer = ft.Optimizer(manager, optimizer)
    batches = iter(DataLoader(DATA, batch_size=2))
    while True:
        optimizer.zero_grad()
        for left in reversed(range(ACCUMULATE)):
            with model.no_sync() if is_ours and left else contextlib.nullcontext():
                loss = model(**on_gpu(next(batches)))["loss"]
                if is_ours:
                    manager.average_scalars({"loss": loss})
                loss.backward()
        optimizer.step()
        meter.step_ended()


def loop_over_steps(net, meter, is_ours):
    if not is_ours:
        plain_loop(net, meter, is_ours)
    optimizer = torch.optim.SGD(net.cuda().parameters(), lr=0.01)
    model, optimizer, loader = ft.prepare(
        ft.Manager(), net, optimizer, DataLoader(DATA, batch_size=2), batch="constant", accumulate=ACCUMULATE
    )
    for step in loader.steps():
        for batch in step:
            loss = model(**on_gpu(batch))["loss"]
            loss.backward()
            step.add(loss=loss)
        optimizer.step()
        meter.step_ended()


def trainer(net, meter, is_ours):
    class Ticks(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            meter.step_ended()

    arguments = transformers.TrainingArguments(
        str(FOLDER / str(os.getpid())),
        per_device_train_batch_size=2,
        gradient_accumulation_steps=ACCUMULATE,
        logging_nan_inf_filter=False,  # With it, Trainer itself waits after each batch.
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
    )
    kind = Trainer if is_ours else transformers.Trainer
    kind(net, arguments, train_dataset=DATA, callbacks=[Ticks()]).train()


def lightning_trainer(net, meter, is_ours):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def on_train_batch_end(self, outputs, batch, index):
            if (index + 1) % ACCUMULATE == 0:
                meter.step_ended()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    lightning.Trainer(
        accelerator="cuda",
        devices=1,
        strategy=FaultTolerantStrategy() if is_ours else "auto",
        max_epochs=1,
        accumulate_grad_batches=ACCUMULATE,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir=FOLDER / str(os.getpid()),
    ).fit(Module(), DataLoader(DATA, batch_size=2))


def run(front_end, is_ours, tensors):
    os.environ.update(
        RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port())
    )
    meter = Meter({"front_end": front_end.__name__, "is_ours": is_ours, "tensors": tensors})
    with LighthouseServer(bind="127.0.0.1:0", expected_replicas=1, heartbeat_timeout_ms=50_000) as lighthouse:
        os.environ.update(
            TORCHFT_LIGHTHOUSE=lighthouse.address(),
            REPLICA_GROUP_ID="0",
            NUM_REPLICA_GROUPS="1",
            TORCHFT_PLUS_MIN_REPLICA_SIZE="1",
            TORCHFT_PLUS_DIGEST_EVERY="0",
        )
        torch.cuda.set_device(0)
        front_end(Net(tensors, lambda: meter.forward_begins()), meter, is_ours)
    sys.exit("the job has ended before the counted step")


if __name__ == "__main__":
    few, many = map(int, sys.argv[2:])
    for front_end in (plain_loop, loop_over_steps, trainer, lightning_trainer):
        for is_ours, tensors in ((False, many), (True, few), (True, many)):
            job = multiprocessing.get_context("fork").Process(target=run, args=(front_end, is_ours, tensors))
            job.start()
            job.join()
            assert job.exitcode == 0, (front_end, is_ours, tensors)
