"""The TorchTitan jobs of ``bench gpu`` and of ``tests/gpu``. They are TOML tables, which every torchtitan can run."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from typing import Any

Keys = Mapping[str, Any]
"""A run file's values by dotted key."""


def is_titan_02() -> bool:
    """Whether torchtitan 0.2 is installed."""
    return version("torchtitan").startswith("0.2.")


@dataclass(frozen=True, slots=True)
class Job:
    """A training, apart from who runs it."""

    flavor: str = "debugmodel"
    """One of torchtitan's Llamas, or a key of ``sizes.SIZES``."""
    tokens: int = 256
    """In a micro-batch."""
    groups: int = 1
    ranks: int = 1
    """Of each group, which shards its model among them."""
    micro_batches: int = 1
    dtype: str = "bfloat16"
    is_compiled: bool = False
    more: Keys = field(default_factory=dict)

    def keys(self, folder: Path, assets: Path) -> dict[str, Any]:
        """Return the keys that the stock job shares with ours. The schedule does not depend on the number of steps."""
        keys = {
            "job.dump_folder": str(folder / "dump"),
            "model.name": "llama3",
            "model.flavor": self.flavor,
            "model.hf_assets_path": str(assets / "tokenizer"),
            "training.dataset": "c4_test",
            "training.dataset_path": str(assets / "text"),
            "training.seq_len": self.tokens,
            "training.local_batch_size": 1,
            "training.global_batch_size": self.groups * self.ranks * self.micro_batches,
            "training.steps": 100_000,
            "training.mixed_precision_param": self.dtype,
            "parallelism.data_parallel_shard_degree": self.ranks,
            "optimizer.lr": 3e-4,
            "lr_scheduler.warmup_steps": 2,
            "lr_scheduler.min_lr_factor": 1.0,
            "activation_checkpoint.mode": "none",
            "compile.enable": self.is_compiled,
            "debug.seed": 42,
        }
        if self.flavor != "debugmodel" and is_titan_02():
            keys["experimental.custom_import"] = "benchmarks.gpu.sizes"
        return keys | dict(self.more)

    def launch_keys(self, gpus: int) -> dict[str, Any]:
        """Return the further keys with which the launcher runs it, on a machine that has so many GPUs."""
        return {"fault_tolerance.enable": True} | layout_keys(self.groups, self.ranks, gpus)


def layout_keys(groups: int, ranks: int, gpus: int) -> dict[str, Any]:
    """Return the keys of ``[launch]`` that place the ranks. They share the GPUs if there are too few."""
    return {
        "launch.replicas": groups,
        "launch.ranks_per_replica": ranks,
        "launch.gpus_per_rank": min(gpus, 1),
        "launch.shared_gpus": gpus if gpus < groups * ranks else 0,
    }


def write_run_file(folder: Path, keys: Keys, chaos: Sequence[Keys] = ()) -> Path:
    """Write ``run.toml`` into ``folder``, and return its path."""

    def lines(table: Keys) -> str:
        return "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())

    folder.mkdir(parents=True, exist_ok=True)
    file = folder / "run.toml"
    file.write_text("[[chaos]]\n".join(map(lines, (keys, *chaos))), encoding="utf-8")
    return file
