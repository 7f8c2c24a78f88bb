"""``gpu_lone_titan.py FOLDER``: trains the stock job and a lone group in this process, and counts the work of one step.

FOLDER/counts.json gets a row for each batch mode and number of layers.
"""

import functools
import json
import os
import sys
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
import tiny_llama
from fake_cuda.control import Fake
from torchtitan.components.data.collators import TextCollator

import torchft_plus
from torchft_plus.titan import assets

sys.path.append(str(Path(__file__).parents[2] / "torchft_plus" / "titan"))
from in_process import CONSTANT, ELASTIC, STOCK, Job, digest, micro_batches

MICRO_BATCHES = 3
COUNTED_STEP = 7
"""It is not logged, and follows the deep checks of the first steps."""
OUR_CODE = str(Path(torchft_plus.__file__).parent)
fake = Fake()


class StepCounts:
    """A profile function for one step. The device is idle from a wait until the next launch."""

    def __init__(self):
        self._first = {name: fake[name] for name in ("host_syncs", "launches", "bytes_from_pageable")}
        self._waits = fake["host_syncs"]
        self._idle_since = None
        self._forwards = 0
        self.idle_calls = 0
        self.reads_after_forwards = []

    def __call__(self, frame, event, _):
        if fake["host_syncs"] != self._waits:
            self._waits = fake["host_syncs"]
            self._idle_since = fake["launches"]
        if event != "call":
            return
        code = frame.f_code
        self.idle_calls += self._idle_since == fake["launches"] and code.co_filename.startswith(OUR_CODE)
        self._forwards += code.co_name == "_non_pp_forward_backward_microbatch"
        if code is TextCollator.__call__.__code__:
            self.reads_after_forwards.append(
                self._forwards if self._waits == self._first["host_syncs"] else None
            )

    def row(self):
        counted = {name: fake[name] - first for name, first in self._first.items()}
        return counted | {"idle_calls": self.idle_calls, "reads_after_forwards": self.reads_after_forwards}


def train(job, mode, layers, groups=1):
    flags = (
        "--metrics.log_freq=100 --training.disable_cuda_graphs=true --dataloader.num_prefetch_microbatches=0"
    )
    with mock.patch.object(tiny_llama, "tiny_llama", functools.partial(tiny_llama.tiny_llama, layers=layers)):
        size = micro_batches(groups * MICRO_BATCHES)
        group = job.build(COUNTED_STEP + 1, mode, flags, size, groups=groups, digest_every=None)
    group.stop_recording()  # That reads tensors.
    stock_step = group.trainer.train_step
    row = {}

    def train_step(batches):
        if group.engine.num_completed_steps + 1 != COUNTED_STEP:
            stock_step(batches)
            return
        counts = StepCounts()
        sys.setprofile(counts)
        stock_step(batches)
        sys.setprofile(None)
        row.update(counts.row())

    group.trainer.train_step = train_step
    group.train()
    return row | {"weights": digest([group.weights.cpu()]), "tensors": len(group.parameters)}


os.chdir(sys.argv[1])
assets.make(Path("assets"), count=40)
with closing(Job(pytest.MonkeyPatch(), backend="nccl")) as job:
    modes = {"stock": STOCK, "constant": CONSTANT, "elastic": ELASTIC}
    rows = {f"{name} {layers}": train(job, mode, layers) for name, mode in modes.items() for layers in (1, 4)}
    rows["weighted"] = train(job, ELASTIC, 1, groups=2)
Path("counts.json").write_text(json.dumps(rows))
