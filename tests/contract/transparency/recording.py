"""Stand-ins for a script's objects, which note every call that they receive. They know nothing of torchft_plus."""

import collections
import json
import os
import random
import zlib
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils import data

SAMPLES_OF_RANK = 12
BATCH = 2
ACCUMULATE = 2
EPOCHS = 2
EPOCH_OFFSET = 10
"""A hook adds this to the epochs that it sets, so that a predicted call has another argument."""
STEPS = EPOCHS * SAMPLES_OF_RANK // BATCH // ACCUMULATE


class Recorder:
    """Appends the calls of a rank, and those of each of its workers, to a file of their own."""

    def begin(self, folder, groups):
        group = int(os.environ.get("REPLICA_ID", "0").rpartition("_")[2])
        self.folder = Path(folder)
        self.rank = group * int(os.environ["WORLD_SIZE"]) + int(os.environ["RANK"])
        self.world_size = groups * int(os.environ["WORLD_SIZE"])
        self.built = collections.Counter()
        self.ask_framework = lambda: None
        """Returns the framework's public rank and size."""

    def note_build(self, *arguments):
        """Note a call of the function that builds a loader."""
        self.built["loader"] += 1
        self.note("loader.build", *arguments, identity=f"instance {self.built['loader']}")

    def note(self, name, *arguments, **more):
        numpy_state = np.random.get_state()
        call = {
            "name": name,
            "identity": "instance 1",
            "arguments": arguments,
            "torch.distributed": [dist.get_rank(), dist.get_world_size()] if dist.is_initialized() else None,
            "environment": [int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])],
            "framework": self.ask_framework(),
            "generators": {
                "python": zlib.crc32(repr(random.getstate()).encode()),
                "numpy": zlib.crc32(numpy_state[1], numpy_state[2]),
                "torch": zlib.crc32(torch.get_rng_state().numpy()),
            },
        }
        worker = data.get_worker_info()
        process = "main" if worker is None else f"worker{worker.id}"
        with (self.folder / f"calls-{self.rank}-{process}.jsonl").open("a") as file:
            file.write(json.dumps(call | more) + "\n")


RECORDER = Recorder()


def seed_by_rank():
    random.seed(RECORDER.rank)
    np.random.seed(RECORDER.rank)
    torch.manual_seed(RECORDER.rank)


class Recording:
    """Knows whether it is a copy: a copy has another address, and a forked worker's object has the same."""

    role = ""

    def __init__(self, *arguments, **named):
        super().__init__(*arguments, **named)
        RECORDER.built[self.role] += 1
        self._serial = RECORDER.built[self.role]
        self._address = id(self)

    def note(self, method, *arguments, **more):
        identity = f"instance {self._serial}" if id(self) == self._address else "a copy"
        RECORDER.note(f"{self.role}.{method}", *arguments, identity=identity, **more)


class _Source(Recording):
    def __init__(self):
        super().__init__()
        self.size = SAMPLES_OF_RANK * RECORDER.world_size
        self.random = random.Random(1)
        self.stage = None
        """The script assigns this during training, as a curriculum does."""

    def read(self, method, index):
        self.note(method, index, stage=self.stage, private_generator=self.random.random())
        return {"ids": index}


class Dataset(_Source, data.Dataset):
    role = "dataset"

    def __len__(self):
        self.note("__len__")
        return self.size

    def __getitem__(self, index):
        return self.read("__getitem__", index)


class Stream(_Source, data.IterableDataset):
    """One rank's part of the samples. It draws from all global generators."""

    role = "stream"

    def __init__(self, rank=0, world_size=1):
        super().__init__()
        self.indices = range(rank, self.size, world_size)

    def set_epoch(self, epoch):
        self.note("set_epoch", epoch)

    def __iter__(self):
        self.note("__iter__")
        return self._samples()

    def _samples(self):
        worker = data.get_worker_info()
        for index in self.indices[worker.id :: worker.num_workers] if worker else self.indices:
            sample = self.read("__next__", index)
            random.random()
            np.random.rand()
            torch.rand(())
            yield sample


class Sampler(Recording, data.Sampler):
    """One rank's part of an order that depends on the epoch."""

    role = "sampler"

    def __init__(self, rank=0, world_size=1):
        super().__init__()
        self.size = SAMPLES_OF_RANK * RECORDER.world_size
        self.part = slice(rank, None, world_size)
        self.epoch = 0

    def set_epoch(self, epoch):
        self.note("set_epoch", epoch)
        self.epoch = epoch

    def __len__(self):
        self.note("__len__")
        return len(range(self.size)[self.part])

    def __iter__(self):
        self.note("__iter__")
        return iter(random.Random(self.epoch).sample(range(self.size), self.size)[self.part])


class Collator(Recording):
    role = "collator"

    def __init__(self):
        super().__init__()
        self.random = np.random.default_rng(2)

    def __call__(self, samples):
        ids = [sample["ids"] for sample in samples]
        self.note("__call__", ids, private_generator=self.random.random())
        return {"ids": torch.tensor(ids)}


class Model(Recording, nn.Module):
    role = "model"

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(SAMPLES_OF_RANK * RECORDER.world_size))

    def train(self, mode=True):
        self.note("train", mode)
        return super().train(mode)

    def forward(self, ids):
        weights = round(float(self.weight.detach().sum()), 3)
        self.note("forward", ids.tolist(), mode=[self.training, torch.is_grad_enabled()], weights=weights)
        loss = self.weight[ids].mean()
        loss.register_hook(lambda _: self.note("backward", ids.tolist()))
        return {"loss": loss}


def make_optimizer(model):
    """The rate is a power of two, so that the order of a sum does not change the weights."""
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    optimizer.register_step_post_hook(lambda *_: RECORDER.note("optimizer.step"))
    return optimizer


def make_loader(case, rank=0, world_size=1):
    options = {"batch_size": BATCH, "collate_fn": Collator(), "num_workers": case.workers}
    if case.data == "map":
        return data.DataLoader(Dataset(), sampler=Sampler(rank, world_size), **options)
    return data.DataLoader(Stream(rank, world_size), **options)
