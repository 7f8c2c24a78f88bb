"""The data, model and update that the stock job and its port share. It does not import torchft_plus.

Epochs end with a short batch and, with accumulation, a short step.
"""

import copy
import json
import random
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

SAMPLES = 401


class Points(Dataset):
    """Its samples depend on the epoch, and with ``noise`` on the global generators."""

    def __init__(self, options):
        points = torch.randn(SAMPLES, 16, generator=torch.Generator().manual_seed(1), dtype=torch.float32)
        self.points, self.labels = points.to(torch.get_default_dtype()), points[:, :4].argmax(1)
        self.epoch, self.noise = 0, options.get("noise")
        self.is_fixed = options.get("persistent")  # Such workers would not see the epoch.
        if options.get("tokens"):  # Batches have very different numbers of labels, and some have none.
            self.labels[torch.rand(SAMPLES, generator=torch.Generator().manual_seed(2)) < 0.7] = -100

    def set_epoch(self, epoch):
        self.epoch = 0 if self.is_fixed else epoch

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        point = self.points[index] * (1 + self.epoch / 20)
        return point + random.random() * torch.randn(16) if self.noise else point, self.labels[index]


class Buckets:
    """Batches of varying size, split by rank. Its generator runs on from epoch to epoch."""

    def __init__(self, rank, world_size):
        self.rank, self.world_size, self.random = rank, world_size, random.Random(5)

    def __len__(self):
        return 17

    def __iter__(self):
        sizes = [self.random.randint(3, 9) for _ in range(17 * self.world_size)]
        return iter(
            [self.random.sample(range(SAMPLES), size) for size in sizes][self.rank :: self.world_size]
        )


class RunningStream(IterableDataset):
    """Nothing tells it the epoch: its generator runs on."""

    def __init__(self, points, rank, world_size):
        self._points, self.rank, self.world_size, self.random = points, rank, world_size, random.Random(0)

    def __iter__(self):
        order = self.random.sample(range(SAMPLES), SAMPLES // self.world_size * self.world_size)
        return (self._points[index] for index in order[self.rank :: self.world_size])


class Stream(RunningStream):
    def set_epoch(self, epoch):
        self.random = random.Random(epoch)


class Recipe:
    """``options`` are the JSON object in the first argument of the script."""

    def __init__(self):
        self.options = options = json.loads(sys.argv[1])
        self.folder, self.epochs = Path(options["folder"]), options.get("epochs", 4)
        self.accumulate = options.get("accumulate", 2)
        if options.get("float64"):
            torch.set_default_dtype(torch.float64)
        dist.init_process_group("gloo")
        self.points = Points(options)
        torch.manual_seed(0)
        layers = [nn.BatchNorm1d(32)] * options.get("norm", 0) + [nn.Dropout(0.2)] * options.get("noise", 0)
        self.model = nn.Sequential(nn.Linear(16, 32, bias=False), *layers, nn.Tanh(), nn.Linear(32, 4))
        self.average = copy.deepcopy(self.model) if options.get("ema") else None
        if options.get("fsdp"):
            from torch.distributed.fsdp import fully_shard

            mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
            for module in (self.model[0], self.model):
                fully_shard(module, mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01, eps=1e-5)
        self.scheduler = torch.optim.lr_scheduler.OneCycleLR(self.optimizer, 0.01, total_steps=100)
        self.scaler = torch.amp.GradScaler(
            "cpu", 2.0**10, growth_interval=5, enabled=bool(options.get("scaler"))
        )
        self.counter = Counter()

    def make_loader(self, rank, world_size):
        kind = self.options.get("data", "map")
        if kind == "buckets":
            return DataLoader(self.points, batch_sampler=Buckets(rank, world_size))
        if kind in ("stream", "running"):
            return DataLoader(
                (Stream if kind == "stream" else RunningStream)(self.points, rank, world_size), 8
            )
        if kind == "stateful":
            import datasets
            from datasets.distributed import split_dataset_by_node
            from torchdata.stateful_dataloader import StatefulDataLoader

            rows = datasets.Dataset.from_dict({"index": list(range(396))}).to_iterable_dataset(num_shards=6)
            rows = split_dataset_by_node(rows.shuffle(seed=3, buffer_size=20), rank, world_size)
            return StatefulDataLoader(rows, 2, collate_fn=self._look_up)
        sampler = DistributedSampler(self.points, world_size, rank, seed=3)
        return DataLoader(
            self.points,
            8,
            sampler=sampler,
            num_workers=self.options.get("workers", self.options.get("persistent", 0)),
            persistent_workers="persistent" in self.options,
        )

    def _look_up(self, rows):
        indices = [row["index"] for row in rows]
        return self.points.points[indices], self.points.labels[indices]

    def loss(self, model, batch, tokens=None):
        """With ``tokens``, the summed loss is divided by that."""
        loss = F.cross_entropy(model(batch[0]), batch[1], reduction="mean" if tokens is None else "sum")
        if self.options.get("scaler") and batch[0][0, 0] > 1.7:  # A few batches overflow, each on one rank.
            loss = loss * float("inf")
        return loss / (self.accumulate if tokens is None else max(tokens, 1e-9))

    def update(self, optimizer):
        self.scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        self.scaler.step(optimizer)
        self.scaler.update()
        optimizer.zero_grad()
        self.scheduler.step()
        self.counter.updates += 1
        if self.average is not None:
            with torch.no_grad():
                for mean, one in zip(self.average.parameters(), self.model.parameters(), strict=True):
                    mean.lerp_(one, 0.1)

    def result(self):
        """Return all that the job has learned. Call on every rank."""
        state = self.model.state_dict() | {"updates": torch.tensor(self.counter.updates)}
        state |= {f"ema.{name}": one for name, one in (self.average or nn.Module()).state_dict().items()}
        state["scale"] = torch.tensor(self.scaler.get_scale())
        return {name: getattr(one, "full_tensor", one.clone)() for name, one in state.items()}


class Counter:
    updates = 0

    def state_dict(self):
        return {"updates": self.updates}

    def load_state_dict(self, state):
        self.updates = state["updates"]
