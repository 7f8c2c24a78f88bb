"""The data of every front end but TorchTitan. No two batches are equal."""

import random

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, default_collate

from differential.jobs import BATCH, EPOCHS, IGNORED, STEPS, WIDTH


class Samples(Dataset):
    def __init__(self, count):
        self._inputs = torch.randn(count, WIDTH, generator=torch.Generator().manual_seed(count))
        self.level = 0
        """Of the curriculum. Each level has other numbers and labels."""

    def __len__(self):
        return len(self._inputs)

    def __getitem__(self, index):
        inputs = self._inputs[index]
        label = inputs[self.level :][:4].argmax()
        return {"ids": self.level * len(self) + index, "inputs": inputs, "labels": label}


class NoisySamples(Samples):
    def __getitem__(self, index):
        sample = super().__getitem__(index)
        return sample | {"inputs": sample["inputs"] + random.random() * torch.randn(WIDTH)}


class MaskedSamples(Samples):
    """About a fifth have no label, which is too few to leave a batch without any."""

    def __getitem__(self, index):
        sample = super().__getitem__(index)
        return sample | {"labels": sample["labels"].masked_fill(sample["inputs"][-1] > 0.9, IGNORED)}


class Buckets:
    """Batches of varying size. Nothing tells it the epoch: its generator runs on."""

    def __init__(self, case, rank, world_size):
        self._samples = range(count_samples(case))
        self._batches = STEPS // EPOCHS * case.accumulate * case.world_size
        self._own = slice(rank, None, world_size)
        self._random = random.Random(5)

    def __len__(self):
        return len(range(self._batches)[self._own])

    def __iter__(self):
        sizes = [self._random.randint(3, BATCH) for _ in range(self._batches)]
        return iter([self._random.sample(self._samples, size) for size in sizes][self._own])


class Stream(IterableDataset):
    def __init__(self, samples, rank, world_size):
        self._samples = samples
        self._indices = range(rank, len(samples), world_size)

    def __iter__(self):
        return (self._samples[index] for index in self._indices)


class StreamWithEpochs(Stream):
    _epoch = 0

    def set_epoch(self, epoch):
        self._epoch = epoch

    def __iter__(self):
        order = torch.randperm(len(self._samples), generator=torch.Generator().manual_seed(self._epoch))
        return (self._samples[int(order[index])] for index in self._indices)


class OneBuffer:
    """A collator whose batches are views of the same tensors, and so are valid only until the next is read."""

    def __init__(self, sample):
        self._buffers = default_collate([sample] * BATCH)

    def __call__(self, rows):
        batch = default_collate(rows)
        return {name: buffer[: len(rows)].copy_(batch[name]) for name, buffer in self._buffers.items()}


def count_samples(case):
    """An epoch of map-style data ends with a short batch."""
    of_rank = STEPS // EPOCHS * case.accumulate * BATCH
    return (of_rank - (case.data == "map")) * case.world_size


def held_out():
    return Samples(4 * BATCH)


class TrainingData:
    """Builds a script's datasets and loaders, which all read one ``Samples``."""

    def __init__(self, job):
        self._case = job.case
        self._shards = job.shards
        kind = (
            NoisySamples if job.case.variant == "dropout" else MaskedSamples if job.case.masked else Samples
        )
        self._samples = kind(count_samples(job.case))
        self._curriculum = job.spelled.Curriculum(self._samples) if job.case.curriculum else None

    def follow_curriculum(self, steps_done):
        """Call when training begins or resumes, and after each step."""
        if self._curriculum:
            self._curriculum.follow(steps_done)

    def make_dataset(self, rank=0, world_size=1):
        """Only a stream is split here."""
        if self._case.data == "map":
            return self._samples
        if self._case.shuffle_buffer:
            return _hugging_face_stream(self._samples, rank, world_size)
        if self._case.reader == "webdataset":
            return _webdataset(self._samples, self._shards, is_split=world_size > 1)
        return (StreamWithEpochs if self._case.sets_epoch else Stream)(self._samples, rank, world_size)

    def make_loader(self, rank=0, world_size=1, make_sampler=None):
        case = self._case
        settings = {"batch_size": BATCH, "num_workers": case.workers}
        if case.variant == "adaptive":
            return DataLoader(self._samples, batch_sampler=Buckets(case, rank, world_size))
        if case.reader == "litdata":
            return _litdata_loader(self._samples, self._shards, settings)
        dataset = self.make_dataset(rank, world_size)
        if case.data == "map":
            settings |= (
                {"sampler": make_sampler(dataset, world_size, rank)} if make_sampler else {"shuffle": True}
            )
        if case.reader == "one_buffer":
            settings["collate_fn"] = OneBuffer(self._samples[0])
        if case.reader == "torchdata":
            from torchdata.stateful_dataloader import StatefulDataLoader

            return StatefulDataLoader(dataset, **settings)
        return DataLoader(dataset, **settings)


def _hugging_face_stream(samples, rank, world_size):
    import datasets.distributed

    ids = datasets.Dataset.from_dict({"ids": range(len(samples))}).to_iterable_dataset(num_shards=4)
    stream = ids.shuffle(seed=1, buffer_size=3 * BATCH).map(lambda row: samples[row["ids"]])
    return datasets.distributed.split_dataset_by_node(stream, rank, world_size)


def _webdataset(samples, folder, is_split):
    """It reads its rank from the environment, in the worker if there is one."""
    import webdataset

    files = sorted(map(str, folder.glob("*.tar")))
    splitter = webdataset.split_by_node if is_split else None
    stream = webdataset.WebDataset(files, shardshuffle=False, nodesplitter=splitter)
    return stream.shuffle(3 * BATCH, seed=1).to_tuple("cls").map(lambda row: samples[int(row[0])])


def _litdata_loader(samples, folder, settings):
    """It takes its rank from ``torch.distributed`` and the size from the environment, and counts the epochs itself."""
    import litdata

    # As if another loader had workers. Otherwise each start of workers collects the whole heap, which on overloaded cores
    # holds the GIL for longer than a heartbeat may take. The condition gil_pause tests such a pause.
    litdata.streaming.dataloader._GCFreezeGuard._count += 1

    def collate(numbers):
        return default_collate([samples[number] for number in numbers])

    dataset = litdata.StreamingDataset(str(folder), shuffle=True)
    return litdata.StreamingDataLoader(dataset, collate_fn=collate, **settings)
