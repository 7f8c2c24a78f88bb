"""Scripts that use the world size or a collective. ``habit`` says how, and ``patched`` applies --patch-trainers."""

import json
import os
import sys
from pathlib import Path

import accelerate
import lightning as L
import torch
import torch.distributed as dist
import transformers
from torch import nn
from torch.utils.data import DataLoader

import torchft_plus
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.integrations import accelerate as our_accelerate
from torchft_plus.integrations import fabric as our_fabric
from torchft_plus.integrations import lightning as our_lightning
from torchft_plus.integrations import transformers as our_transformers
from torchft_plus.tools.autopatch import accelerate_state, hf_trainer, lightning_trainer

OPTIONS = json.loads(sys.argv[2])
FOLDER, HABIT = Path(OPTIONS["folder"]), OPTIONS["habit"]
IS_PORTED = not (OPTIONS.get("stock") or OPTIONS.get("patched"))
PLACE = {"accelerator": "cpu", "devices": int(os.environ["WORLD_SIZE"])}
RESULT = {"reservations": [], "metrics": []}
MANAGERS = []
torch.manual_seed(0)
POINTS = torch.randn(32, 4)


def gathered(tensor, ranks):
    parts = [torch.empty_like(tensor) for _ in range(ranks)]
    dist.all_gather(parts, tensor)
    parts[dist.get_rank()] = tensor
    return torch.cat(parts)


class Module(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Linear(4, 4)
        if HABIT == "frozen SyncBatchNorm":  # It needs a GPU to compute statistics.
            self.net = nn.Sequential(self.net, nn.SyncBatchNorm(4).eval())

    def setup(self, stage):
        trainer = self.trainer
        print(f"rank {self.global_rank}", trainer.global_rank == 0)
        self.batch_size = 8 // trainer.world_size
        RESULT["metrics"] += [trainer.num_nodes * trainer.num_devices, trainer.strategy.world_size]
        self.points = POINTS[self.global_rank :: trainer.world_size] if "shard" in HABIT else POINTS

    def train_dataloader(self):
        return DataLoader(self.points, self.batch_size)

    def val_dataloader(self):
        return DataLoader(POINTS, 32 // self.trainer.world_size)

    def training_step(self, points):
        keys = self.all_gather(points).view(-1, 4)
        self.log("mean", keys.mean(), sync_dist=True)
        if HABIT == "sized list":
            keys = gathered(points, self.trainer.world_size)
        return (
            (self.net(points) @ (keys if HABIT in ("negatives", "sized list") else points).T)
            .logsumexp(1)
            .mean()
        )

    def validation_step(self, points):
        dist.all_reduce(total := self.net(points).mean())
        RESULT["metrics"].append(total.item() / self.trainer.world_size)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class StoredSize(Module):
    def training_step(self, points):
        self.world_size = int(os.environ["WORLD_SIZE"])
        keys = self.all_gather(points).view(-1, 4) if self.world_size > 1 else points
        return (self.net(points) @ keys.T).logsumexp(1).mean()


class LateMean(Module):
    def on_train_batch_end(self, *args):
        dist.all_reduce(center := self.net.bias.detach().clone())
        RESULT["center"] = (center / self.trainer.world_size).tolist()


def lightning():
    L.Trainer(
        **PLACE,
        strategy=our_lightning.FaultTolerantStrategy() if IS_PORTED else "ddp",
        sync_batchnorm=HABIT == "sync_batchnorm",
        use_distributed_sampler=HABIT != "only shard",
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    ).fit(module := {"stored size": StoredSize, "late mean": LateMean}.get(HABIT, Module)())
    return module


def sentences(count):
    rows = torch.randint(16, (count, 8))
    return [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(8) < 1 + number * 5 % 7, -100)}
        for number, row in enumerate(rows)
    ]


def trainer():
    base = our_transformers.Trainer if IS_PORTED else transformers.Trainer

    class Own(base):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            logits = model(input_ids=inputs["input_ids"]).logits[:, :-1].flatten(0, 1)
            total = nn.functional.cross_entropy(logits, inputs["labels"][:, 1:].flatten(), reduction="sum")
            if HABIT == "negatives":
                total = total + gathered(logits, dist.get_world_size()).logsumexp(0).mean()
            print(self.accelerator.gather(total.detach()).mean().item())
            loss = total / (
                num_items_in_batch / (stored if HABIT == "stored" else self.accelerator.num_processes)
            )
            return (loss, {}) if return_outputs else loss

    arguments = transformers.TrainingArguments(
        str(FOLDER / "output"),
        use_cpu=True,
        optim="sgd",
        learning_rate=0.5,
        max_grad_norm=0,
        num_train_epochs=1,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        dataloader_drop_last=HABIT == "drop_last",
        eval_strategy="epoch",
        save_strategy="no",
        disable_tqdm=True,
    )
    stored = accelerate.PartialState().num_processes
    if HABIT == "stored":
        arguments.gradient_accumulation_steps = 4 // arguments.world_size
    rates = {"resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
    config = transformers.GPT2Config(
        vocab_size=16, n_embd=8, n_layer=1, n_head=1, initializer_range=0.5, **rates
    )
    model = transformers.GPT2LMHeadModel(config)
    kind = base if HABIT in ("evaluation", "drop_last") else Own
    own = kind(
        model, arguments, train_dataset=sentences(24), eval_dataset=sentences(17 if kind is base else 10)
    )
    MANAGERS.extend([] if OPTIONS.get("stock") else [own.manager])
    own.train()
    own.evaluate()
    RESULT["metrics"] = [row["eval_loss"] for row in own.state.log_history if "eval_loss" in row]
    return model


def loop(model, optimizer, loader, gather, backward):
    for points in loader:
        keys = gather(points).view(-1, 4)
        backward((model(points) @ (keys if HABIT == "negatives" else points).T).logsumexp(1).mean())
        optimizer.step()
        optimizer.zero_grad()


def accelerator():
    own, model = our_accelerate.Accelerator(cpu=True), nn.Linear(4, 4)
    prepared = own.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(POINTS, 2))
    loop(*prepared, own.gather, own.backward)
    own.end_training()
    return model


def fabric():
    own, model = L.Fabric(**PLACE, strategy=our_fabric.FaultTolerantStrategy()), nn.Linear(4, 4)
    own.launch()
    prepared = own.setup(model, torch.optim.SGD(model.parameters(), 0.1))
    loop(*prepared, own.setup_dataloaders(DataLoader(POINTS, 2)), own.all_gather, own.backward)
    own.strategy.end_training()
    return model


def record_reservation(member, text, reservation=None):
    if reservation:
        RESULT["reservations"].append((reservation.code, text))


JobEvents.warn = record_reservation
if OPTIONS.get("patched"):
    hf_trainer.claim_rank = lightning_trainer.claim_rank = lambda: None  # It needs the launcher.
    accelerate_state.patch(accelerate.state)
    hf_trainer.patch(transformers.trainer)
    lightning_trainer.patch(L.pytorch.trainer.trainer)
try:
    RESULT["weights"] = nn.utils.parameters_to_vector(globals()[sys.argv[1]]().parameters()).tolist()
except torchft_plus.SettingsError as error:
    RESULT["refusal"] = str(error)
if os.environ["RANK"] == "0":
    with open(FOLDER / "results.jsonl", "a") as file:
        file.write(json.dumps(RESULT) + "\n")
if "refusal" in RESULT and dist.is_initialized():
    dist.barrier()
    for manager in MANAGERS:
        manager.shutdown()  # A rank that just exits within a step would end the others.
