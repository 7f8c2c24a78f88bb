"""TorchTitan's own fault-tolerant trainer, unmodified, under the alias.

Only our patches for CPUs are applied. The group with the number 1 dies in step 5 of its first life.
``STOCK_FOLDER``: assets; ``STOCK_REPLICA``, ``STOCK_STEPS``; ``STOCK_RESULT``: where the outcome goes.
"""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path
from typing import Any

from titan_process import digest, engine_of, optimizers_of, wrap_micro_batch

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


def recipe() -> Any:
    from tiny_llama import narrow_layers, narrow_rest
    from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
    from torchtitan_recipes.tests.torchft.llama3 import llama3_torchft_debugmodel

    from torchft_plus.titan.v04.config import fit_to_machine, with_dotted_values

    with narrow_layers():
        config = llama3_torchft_debugmodel(seq_len=32)
    narrow_rest(config.model)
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


def disturb(engine: Any, step: int, compute: Any) -> Any:
    """The survivor trains alone, but does not reach the end before the other group contributes again."""
    if REPLICA == 1 and step == 5 and not (FOLDER / "died").exists():
        (FOLDER / "died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if REPLICA == 0 and engine.ft_manager.manager.num_participants() < 2:
        time.sleep(0.1 * step)
    return compute()


def watch(trainer: Any) -> None:
    close = trainer.close

    def write_and_close(self: Any) -> None:
        write_result(self)
        close(self)

    trainer.close = write_and_close


if __name__ == "__main__":
    install()
    cpu.prepare(versions.check_installed())
    from torchtitan import train
    from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

    watch(FaultTolerantTrainer)
    wrap_micro_batch(disturb)
    train.ConfigLoader.load = lambda *_: recipe()
    train.main()
