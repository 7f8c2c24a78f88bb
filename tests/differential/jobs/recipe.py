"""The model and optimizer of every front end but TorchTitan."""

import itertools
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from differential.jobs import BEST_STEP, HOOK_STEP, SAVE_EVERY, WIDTH, tally

RATE = 0.02
EPSILON = 0.05
"""Adam's. It is as large as the gradients, so that their scale matters, and rounding errors do not become whole updates."""
MOST_NORM = 1.0
PLATEAU = {"factor": 0.5, "patience": 0, "threshold": 0.9}
"""A scheduler that remembers the best ``score`` lowers the rate at its second evaluation."""
OVERFLOW_STEP = 8


def score(loss, step):
    """Return the metric of an evaluation, by which the best model is neither the first nor the last."""
    return float(loss) + abs(step - BEST_STEP)


def score_of_writer(loss, step, manager):
    """At first only the writer's evaluation is right, as if the other groups had drawn other random numbers.

    Later the writer is killed, possibly before the others have heard of its evaluation.
    """
    is_wrong = manager is not None and step <= 2 * SAVE_EVERY and not manager.is_writer()
    return -float(step) if is_wrong else score(loss, step)


def example():
    """Return a batch for a warm-up, which the model does not report."""
    return {"ids": torch.full((2,), -1), "inputs": torch.eye(2, WIDTH), "labels": torch.arange(2)}


class LowRank(nn.Module):
    def __init__(self, frozen):
        super().__init__()
        self.frozen = frozen.requires_grad_(False)
        self.down = nn.Linear(WIDTH, 2, bias=False)
        self.up = nn.Linear(2, WIDTH, bias=False)

    def forward(self, inputs):
        return self.frozen(inputs) + self.up(self.down(inputs))


def deep_layers():
    """With these, the model has about as many tensors as Llama 3 8B."""
    widths = [WIDTH, *[64] * 143, WIDTH]
    return nn.Sequential(*(nn.Linear(*pair) for pair in itertools.pairwise(widths)))


class Classifier(nn.Module):
    """``steps_done`` returns the script's count of steps."""

    def __init__(self, job, steps_done, adapter=LowRank):
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(WIDTH, WIDTH, bias=False)
        if job.case.lora and adapter:
            self.first = adapter(self.first)
        self.norm = nn.BatchNorm1d(WIDTH) if job.case.buffers else nn.Identity()
        self.dropout = nn.Dropout(0.2) if job.case.variant == "dropout" else nn.Identity()
        self.head = nn.Linear(WIDTH, 4)
        self.deep = deep_layers() if job.counts_work else nn.Identity()
        self.tally = tally.make_layer()
        self.temperature = 1.0
        self._hook, self._has_hidden_state = job.case.hook, job.case.hidden_state
        self._report = lambda samples: job.report(steps_done() + 1, samples)
        self._steps_done = steps_done
        self._overflows = job.case.has(variant="adaptive", front_end="plain")

    def forward(self, ids, inputs, labels):
        samples = ids.tolist()
        if self.training and samples[0] >= 0:
            self._report(samples)
            _spike_if_ordered(self._steps_done() + 1)
        hidden = self.norm(self.first(inputs.to(self.head.weight.dtype)))
        logits = self.head(self.deep(self.dropout(hidden)).tanh())
        loss = nn.functional.cross_entropy(logits.float() / self.temperature, labels)
        if self._overflows and self._steps_done() + 1 == OVERFLOW_STEP:
            loss = loss * float("inf")
        if self._overflows and self._steps_done() == OVERFLOW_STEP:
            # The judge needs a tally for each step, and the scaler has skipped the last one.
            loss = loss + tally.term(self.tally, OVERFLOW_STEP - 1, samples, like=logits)
        return {"loss": loss + tally.term(self.tally, self._steps_done(), samples, like=logits)}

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


def _spike_if_ordered(step):
    """With the variable ``SPIKE_STEP``, group 1 computes one wrong gradient."""
    if os.environ.get("SPIKE_STEP") == str(step) and os.environ["REPLICA_ID"] == "replica_1":
        from torchft_plus.core.manager.injected import faults

        del os.environ["SPIKE_STEP"]
        faults.scale_next_backward(faults.SPIKE)


def make_optimizer(model):
    return torch.optim.AdamW([one for one in model.parameters() if one.requires_grad], RATE, eps=EPSILON)


def make_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def make_plateau(optimizer):
    return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, **PLATEAU)


def shard(case, model, mesh):
    policy = MixedPrecisionPolicy(torch.bfloat16 if case.precision == "bf16" else None, torch.float32)
    for module in (model.first, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)


def init_process_group(case):
    if case.device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if case.device == "cuda" else "gloo")


def backward(case, model, batch, scaler=None):
    """The forward and backward of a loop in plain PyTorch."""
    with torch.autocast(case.device, torch.bfloat16, enabled=case.has(precision="bf16", parallel="ddp")):
        loss = model(**{name: one.to(case.device) for name, one in batch.items()})["loss"]
    loss = loss / case.accumulate
    (scaler.scale(loss) if scaler else loss).backward()
