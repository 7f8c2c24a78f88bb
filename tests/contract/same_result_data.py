"""Training data that knows nothing of ranks, as a script gives it to Trainer or Accelerate."""

import random

import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, WeightedRandomSampler

SAMPLES, BATCH, LENGTH, WORDS = 203, 4, 8, 32
"""With three ranks, an epoch ends with a short batch and, with accumulation, a short step."""
EXAMPLE = torch.arange(BATCH * LENGTH).view(BATCH, LENGTH) % WORDS
"""A batch for warming up."""


class Texts(Dataset):
    """The samples depend on the epoch, and have very different numbers of labels. Some batches have none."""

    epoch = 0

    def __init__(self):
        self.tokens = torch.randint(WORDS, (SAMPLES, LENGTH), generator=torch.Generator().manual_seed(1))

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        tokens = (self.tokens[index] + self.epoch) % WORDS
        labels = tokens.clone()
        labels[: LENGTH if index % 48 < 16 and index % 48 % 12 < 4 else index % 7] = -100
        return {"input_ids": tokens, "labels": labels}


class FixedTexts(Texts):
    """The same samples in every epoch."""

    def set_epoch(self, epoch):
        pass


class RunningStream(IterableDataset):
    """Nothing tells it the epoch: its generator runs on."""

    def __init__(self):
        self.texts, self.random = Texts(), random.Random(0)

    def __iter__(self):
        return (self.texts[index] for index in self.random.sample(range(SAMPLES), SAMPLES))


class Stream(RunningStream):
    def set_epoch(self, epoch):
        self.random = random.Random(epoch)


class Buckets:
    """Batches of varying size. Its generator runs on, and the script raises ``smallest`` between the epochs."""

    def __init__(self):
        self.random, self.smallest = random.Random(5), 2

    def __len__(self):
        return 50

    def __iter__(self):
        drawn = [(self.random.sample(range(SAMPLES), 9), self.random.randrange(3)) for _ in range(len(self))]
        return iter([indices[: self.smallest + more] for indices, more in drawn])


def make_dataset(kind):
    if kind == "hub":  # Six equal shards, which Accelerate gives to the ranks unless it dispatches batches.
        import datasets

        rows = [{key: one.tolist() for key, one in Texts()[index].items()} for index in range(198)]
        stream = datasets.Dataset.from_list(rows).to_iterable_dataset(num_shards=6)
        return stream.shuffle(seed=1, buffer_size=16).with_format("torch")
    return {"stream": Stream, "running": RunningStream, "fixed": FixedTexts}.get(kind, Texts)()


def workers(options):
    """Return the arguments of a training loader for the option ``persistent``."""
    return {"num_workers": 1, "persistent_workers": True} if options.get("persistent") else {}


def make_loader(kind, **loading):
    dataset = make_dataset(kind)
    if kind == "buckets":
        return DataLoader(dataset, batch_sampler=Buckets())
    if kind == "weighted":
        return DataLoader(dataset, BATCH, sampler=WeightedRandomSampler(range(1, SAMPLES + 1), SAMPLES))
    if kind == "generator":
        return DataLoader(dataset, BATCH, shuffle=True, generator=torch.Generator().manual_seed(7))
    return DataLoader(dataset, BATCH, shuffle=kind in ("map", "fixed"), **loading)
