"""``python -m torchft_plus.titan`` with a shorter model. Each rank appends the work of each step to a file in $COUNTS_FOLDER."""

import json
import os
import sys

import torch.distributed as dist
from fake_cuda.control import Fake
from torchtitan.models.llama3 import flavors
from torchtitan.training_engine import TrainingEngine

from torchft_plus.titan.__main__ import main

COUNTERS = ("host_syncs", "launches", "integer_reductions", "backwards", "syncs_between")
fake = Fake()
build_layers = flavors._build_llama3_layers
compute = TrainingEngine._non_pp_forward_backward_microbatch
end_step = TrainingEngine.step_profiler
all_reduce = dist.all_reduce


def counted_all_reduce(tensor, *arguments, **named):
    fake["integer_reductions"] += not tensor.is_floating_point()
    return all_reduce(tensor, *arguments, **named)


def counted_compute(engine, **named):
    if fake["backwards"]:
        fake["syncs_between"] += fake["host_syncs"] - fake["early_syncs"]
    loss = compute(engine, **named)
    fake["backwards"] += 1
    fake["early_syncs"] = fake["host_syncs"]
    return loss


def write_counts(engine):
    row = {name: fake[name] for name in COUNTERS}
    row["syncs_after_backward"] = fake["host_syncs"] - fake["early_syncs"]
    with open(f"{os.environ['COUNTS_FOLDER']}/{os.getpid()}.jsonl", "a") as file:
        print(json.dumps(row), file=file)
    for name in COUNTERS:
        fake[name] = 0
    end_step(engine)


flavors._build_llama3_layers = lambda **named: build_layers(**named)[:2]
TrainingEngine._non_pp_forward_backward_microbatch = counted_compute
TrainingEngine.step_profiler = write_counts
dist.all_reduce = counted_all_reduce
sys.exit(main())
