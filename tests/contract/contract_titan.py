"""TorchTitan 0.4 with a small Llama. All batches are equal, so that the stock job needs only one group's ranks."""

import functools
import os
import time
from dataclasses import dataclass
from types import SimpleNamespace

import contract_recipe as recipe
import torch
from support.ports import free_port

RUN_FILE = 'run = "contract_titan:small_llama"'
_TOKENS = 16
_probe = None


def small_llama():
    from tiny_llama import tiny_llama
    from torchtitan.components.data.loader import BaseDataLoader
    from torchtitan.components.data.types import TokenizedTrainingMicrobatch
    from torchtitan.components.validator import Validator

    class SameBatch(BaseDataLoader):
        @dataclass(kw_only=True, slots=True)
        class Config(BaseDataLoader.Config):
            repeat: bool = True

        def __init__(self, config, **kwargs):
            self.max_num_documents = config.max_num_documents

        def __iter__(self):
            tokens = torch.arange(_TOKENS)
            while True:
                if not torch.is_grad_enabled():
                    _probe.point("evaluation batch")
                yield TokenizedTrainingMicrobatch(
                    input=tokens * 7,
                    labels=tokens * 3,
                    positions=tokens.clone(),
                    padding_mask=torch.zeros(_TOKENS, dtype=torch.bool),
                    loss_token_counts=torch.tensor(_TOKENS),
                    routing_token_counts=torch.tensor([_TOKENS]),
                )

        def state_dict(self):
            return {}

        def load_state_dict(self, state_dict):
            pass

    config = tiny_llama(_TOKENS)
    config.dataloader = SameBatch.Config(max_num_documents=config.dataloader.max_num_documents)
    if _probe is not None and (batches := _probe.options.get("evaluation_batches")):
        config.validator = Validator.Config(freq=14, steps=batches, dataloader=config.dataloader)
    config.training.mixed_precision_param, config.training.steps = "float32", recipe.STEPS
    config.optim.optimizer.optimizers[0].eps = 1e-3  # Rounding errors must not become whole updates.
    return config


def train(probe):
    import torchtitan.trainer

    from torchft_plus.titan import assets
    from torchft_plus.titan.__main__ import main

    global _probe
    _probe = probe
    stock = torchtitan.trainer.Trainer.should_continue_training
    trainers = []

    def between_steps(trainer):
        if not trainers:
            trainers.append(trainer)
            probe.training_begins(trainer.manager)
        probe.step_ended()
        return stock(trainer)

    if "REPLICA_ID" in os.environ:
        torchtitan.trainer.Trainer.should_continue_training = between_steps
    # Rank 0 would sleep for two seconds at the end.
    torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda seconds: None)
    own = probe.folder / f"titan-{probe.group}.{probe.rank}"
    assets.make(own, count=4)
    flags = {
        "job.config_file": probe.folder / "run.toml",
        "dump_folder": own,
        "hf_assets_path": own / "tokenizer",
        "checkpointer.folder": f"{probe.save_to}/checkpoints",
        "checkpointer.interval": recipe.SAVE_EVERY,
        "checkpointer.keep_latest_k": recipe.KEEP,
        "checkpointer.last_save_model_only": "false",
        "checkpointer.load_step": probe.options.get("named", {"step": -1})["step"],
    }
    if status := main([f"--{key}={value}" for key, value in flags.items()]):
        raise SystemExit(status)
    if trainers:
        probe.own_code(probe.manager.is_writer())


def checkpoints(output):
    return {int(path.name.rpartition("-")[2]): path for path in output.glob("checkpoints/step-*")}


def final_weights(output, step=recipe.STEPS):
    import torch.distributed.checkpoint as dcp

    reader = dcp.FileSystemReader(output / f"checkpoints/step-{step}")
    weights = {
        name: torch.empty(entry.size)
        for name, entry in reader.read_metadata().state_dict_metadata.items()
        if name.endswith(".weight")
    }
    assert weights
    dcp.load(weights, storage_reader=reader, no_dist=True)
    return weights


def expected_weights(job, step=recipe.STEPS):
    """Return the weights of the stock trainer, on as many ranks as a group has."""
    stock = job.shared(("stock TorchTitan", job.ranks), functools.partial(_run_stock, job))
    return final_weights(stock, step)


def _run_stock(job, folder):
    stock = type(job)(job.name, job.ranks, folder, job.shared)
    folder, arguments = stock.prepare((), {})
    (folder / "run.toml").write_text(RUN_FILE)
    start = functools.partial(
        stock.start, arguments, folder, MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port())
    )
    ranks = [start(RANK=str(one), LOCAL_RANK=str(one), WORLD_SIZE=str(job.ranks)) for one in range(job.ranks)]
    try:
        assert [one.wait(200) for one in ranks] == [0] * job.ranks, (folder / "console.txt").read_text()
    finally:
        for one in ranks:
            one.kill()
    return stock.output
