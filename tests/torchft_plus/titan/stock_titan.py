"""TorchTitan's own fault-tolerant trainer, unmodified, under the alias.

``experiments.torchft`` of 0.3.0 and newer, or ``experiments.ft`` of 0.2.2.
Only our patches for CPUs are applied.
``STOCK_FOLDER``: assets; ``STOCK_REPLICA``, ``STOCK_STEPS``; ``STOCK_RESULT``: where the outcome goes.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

from titan_process import digest, engine_of, optimizers_of

from torchft_plus.compat.alias import install
from torchft_plus.titan import cpu, versions

FOLDER = Path(os.environ["STOCK_FOLDER"])
REPLICA, STEPS = int(os.environ["STOCK_REPLICA"]), int(os.environ["STOCK_STEPS"])


def write_result(trainer: Any) -> None:
    engine = engine_of(trainer)
    manager = engine.ft_manager.manager
    result = {
        "parameters": digest(engine.model_parts),
        "step": manager.current_step(),
        "rates": [group["lr"] for one in optimizers_of(engine) for group in one.param_groups],
    }
    Path(os.environ["STOCK_RESULT"]).write_text(json.dumps(result))
    manager.shutdown()


def config_v03() -> Any:
    from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
    from torchtitan.experiments.torchft.config.job_config import FaultTolerance
    from torchtitan.experiments.torchft.llama3 import model_registry
    from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel
    from torchtitan.models.common.attention import ScaledDotProductAttention
    from torchtitan.tools.profiler import Profiler

    config = llama3_torchft_debugmodel()
    spec = model_registry("debugmodel")
    for layer in spec.model.layers:
        layer.attention.inner_attention = ScaledDotProductAttention.Config()
    config.model_spec = spec
    config.hf_assets_path = str(FOLDER / "tokenizer")
    config.dump_folder = str(FOLDER / f"dump{REPLICA}")
    config.profiler = Profiler.Config()
    config.training.local_batch_size, config.training.seq_len, config.training.steps = 1, 32, STEPS
    config.training.mixed_precision_param = "float32"
    config.training.disable_cuda_graphs = True
    config.parallelism.spmd_backend = "partial_dtensor"
    config.dataloader.dataset, config.dataloader.dataset_path = "c4_test", str(FOLDER / "text")
    config.activation_checkpoint = None
    config.validator.enable = False
    config.comm.trace_buf_size = 0
    config.debug.seed = 42
    config.checkpoint = TorchFTCheckpointManager.Config(
        # Without this, 0.3.0 transfers no state, and a restarted group would count its steps from 0.
        enable=True,
        interval=10_000,
        enable_ft_dataloader_checkpoints=False,
    )
    config.fault_tolerance = FaultTolerance(
        enable=True, process_group="gloo", replica_id=REPLICA, group_size=2, min_replica_size=1
    )
    return config


def config_v04() -> Any:
    from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
    from torchtitan_recipes.tests.torchft.llama3 import llama3_torchft_debugmodel

    from torchft_plus.titan.v04.config import fit_to_machine, with_dotted_values

    config = llama3_torchft_debugmodel(seq_len=32)
    fit_to_machine(config)
    config.hf_assets_path, config.dump_folder = str(FOLDER / "tokenizer"), str(FOLDER / f"dump{REPLICA}")
    config.dataloader.dataset.dataset.source.load_dataset_kwargs["data_files"] = str(
        FOLDER / "text/data.json"
    )
    config.training.steps, config.training.num_tokens_per_microbatch_per_dp_rank = STEPS, 32
    config.debug.seed, config.comm.trace_buf_size = 42, 0
    config = with_dotted_values(
        config, {"training.mixed_precision_param": "float32", "profiler.enable_profiling": False}
    )
    config.checkpointer = TorchFTCheckpointManager.Config(
        interval=10_000, enable_ft_dataloader_checkpoints=False
    )
    table = config.fault_tolerance
    table.process_group, table.replica_id, table.group_size, table.semi_sync_method = "gloo", REPLICA, 2, None
    return config


TOML = """
[job]
dump_folder = "{folder}/dump{replica}"
[metrics]
log_freq = 1
[model]
name = "llama3"
flavor = "debugmodel"
hf_assets_path = "{folder}/tokenizer"
[optimizer]
lr = 8e-4
[lr_scheduler]
warmup_steps = 2
[training]
dataset = "c4_test"
dataset_path = "{folder}/text"
local_batch_size = 1
seq_len = 32
steps = {steps}
mixed_precision_param = "float32"
[activation_checkpoint]
mode = "none"
[comm]
trace_buf_size = 0
[debug]
seed = 42
[checkpoint]
enable = false
[fault_tolerance]
enable = true
process_group = "gloo"
replica_id = {replica}
group_size = 2
min_replica_size = 1
"""


def run_v02() -> None:
    from torchtitan.experiments.ft.train import FTTrainer
    from torchtitan.train import main

    watch(FTTrainer)
    main(FTTrainer)


def run_v03() -> None:
    from torchtitan.config import ConfigManager
    from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
    from torchtitan.train import main

    watch(FaultTolerantTrainer)
    setattr(ConfigManager, "parse_args", lambda *_: config_v03())  # noqa: B010 - in place of --module and --config
    main()


def run_v04() -> None:
    from torchtitan import train
    from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

    watch(FaultTolerantTrainer)
    train.ConfigLoader.load = lambda *_: config_v04()
    train.main()


def watch(trainer: Any) -> None:
    close = trainer.close

    def write_and_close(self: Any) -> None:
        write_result(self)
        close(self)

    trainer.close = write_and_close


if __name__ == "__main__":
    version = versions.check_installed()
    install()
    file = FOLDER / f"stock{REPLICA}.toml"
    file.write_text(TOML.format(folder=FOLDER, replica=REPLICA, steps=STEPS))
    sys.argv = ["train", "--job.config_file", str(file)]  # 0.2.2 reads it when it is imported
    cpu.prepare(version)
    {(0, 2): run_v02, (0, 3): run_v03}.get(version, run_v04)()
