"""The model and data of every front end but TorchTitan. No two batches are equal."""

import itertools
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, Dataset, IterableDataset

from differential.jobs import BEST_STEP, EPOCHS, GROUPS, HOOK_STEP, STEPS

BATCH = 8
RATE = 0.02
EPSILON = 0.05
"""Adam's. It is as large as the gradients, so that their scale matters, and rounding errors do not become whole updates."""
MOST_NORM = 1.0
_WIDTH = 8


class Samples(Dataset):
    def __init__(self, count):
        self._inputs = torch.randn(count, _WIDTH, generator=torch.Generator().manual_seed(count))

    def __len__(self):
        return len(self._inputs)

    def __getitem__(self, index):
        inputs = self._inputs[index]
        return {"ids": index, "inputs": inputs, "labels": inputs[:4].argmax()}


class Stream(IterableDataset):
    def __init__(self, samples, rank, world_size):
        self._samples = samples
        self._indices = range(rank, len(samples), world_size)

    def __iter__(self):
        return (self._samples[index] for index in self._indices)


def shuffled_stream(count, rank, world_size):
    import datasets.distributed

    samples = Samples(count)
    ids = datasets.Dataset.from_dict({"ids": range(count)}).to_iterable_dataset(num_shards=4)
    stream = ids.shuffle(seed=1, buffer_size=3 * BATCH).map(lambda row: samples[row["ids"]])
    return datasets.distributed.split_dataset_by_node(stream, rank, world_size)


def make_dataset(case, rank=0, world_size=1):
    """Only a stream is split here. An epoch of other data ends with a short batch."""
    of_rank = STEPS // EPOCHS * case.accumulate * BATCH
    if case.shuffle_buffer:
        return shuffled_stream(of_rank * GROUPS * case.ranks, rank, world_size)
    if case.data == "stream":
        return Stream(Samples(of_rank * GROUPS * case.ranks), rank, world_size)
    return Samples((of_rank - 1) * GROUPS * case.ranks)


def make_loader(case, rank=0, world_size=1, make_sampler=None):
    dataset = make_dataset(case, rank, world_size)
    order = {}
    if case.data == "map":
        order = {"sampler": make_sampler(dataset, world_size, rank)} if make_sampler else {"shuffle": True}
    return DataLoader(dataset, BATCH, num_workers=case.workers, **order)


def held_out():
    return Samples(4 * BATCH)


def score(loss, step):
    """Return the metric of an evaluation, by which the best model is neither the first nor the last."""
    return float(loss) + abs(step - BEST_STEP)


class LowRank(nn.Module):
    def __init__(self, frozen):
        super().__init__()
        self.frozen = frozen.requires_grad_(False)
        self.down = nn.Linear(_WIDTH, 2, bias=False)
        self.up = nn.Linear(2, _WIDTH, bias=False)

    def forward(self, inputs):
        return self.frozen(inputs) + self.up(self.down(inputs))


def deep_layers():
    """With these, the model has about as many tensors as Llama 3 8B."""
    widths = [_WIDTH, *[64] * 143, _WIDTH]
    return nn.Sequential(*(nn.Linear(*pair) for pair in itertools.pairwise(widths)))


class Classifier(nn.Module):
    """``steps_done`` returns the script's count of steps."""

    def __init__(self, job, steps_done, adapter=LowRank):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(_WIDTH, _WIDTH, bias=False)
        if job.case.lora and adapter:
            self.first = adapter(self.first)
        self.norm = nn.BatchNorm1d(_WIDTH) if job.case.buffers else nn.Identity()
        self.head = nn.Linear(_WIDTH, 4)
        self.deep = deep_layers() if job.counts_work else nn.Identity()
        self.temperature = 1.0
        self._hook, self._has_hidden_state = job.case.hook, job.case.hidden_state
        self._report = lambda ids: job.report(steps_done() + 1, ids.tolist())

    def forward(self, ids, inputs, labels):
        if self.training:
            self._report(ids)
        logits = self.head(self.deep(self.norm(self.first(inputs.to(self.head.weight.dtype)))).tanh())
        return {"loss": nn.functional.cross_entropy(logits.float() / self.temperature, labels)}

    def training_begins(self):
        """Call after DDP has wrapped the model, which must see a layer that it is to average later."""
        if self._hook == "unfreeze":
            self.first.requires_grad_(False)

    def step_ended(self, step):
        if step == HOOK_STEP and self._hook == "unfreeze":
            self.first.requires_grad_(True)
        if step == HOOK_STEP and self._hook == "attribute":
            self.temperature = 0.25
        if step == HOOK_STEP and self._has_hidden_state:
            self.head.register_forward_hook(lambda module, inputs, logits: 2 * logits)


def make_optimizer(model):
    return torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], RATE, eps=EPSILON)


def make_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def shard(case, model, mesh):
    policy = MixedPrecisionPolicy(torch.bfloat16 if case.precision == "bf16" else None, torch.float32)
    for module in (model.first, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)


def init_process_group(case):
    if case.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if case.device == "cuda" else "gloo")


def backward(case, model, batch):
    """The forward and backward of a loop in plain PyTorch."""
    with torch.autocast(case.device, torch.bfloat16, enabled=case.has(precision="bf16", parallel="ddp")):
        loss = model(**{name: one.to(case.device) for name, one in batch.items()})["loss"]
    (loss / case.accumulate).backward()
