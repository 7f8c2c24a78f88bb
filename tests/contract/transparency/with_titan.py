"""TorchTitan 0.4 with a loader and a trainer of the script's own.

TorchTitan cannot train without a GPU, so the stock job has the product's kernels for CPUs, but not its trainer.
"""

import dataclasses
import os
import sys
import time
from types import SimpleNamespace

import torch

from torchft_plus.titan import cpu

if not torch.cuda.is_available():
    cpu.prepare((0, 4))

import torchtitan.train
import torchtitan.trainer
from tiny_llama import tiny_llama
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch

from torchft_plus.titan.v04.attention import use_plain_attention
from transparency import recording
from transparency.cases import Case
from transparency.recording import ACCUMULATE, BATCH, RECORDER, STEPS

_TOKENS = 16


class Loader(recording.Recording, BaseDataLoader):
    role = "loader"

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        workers: int = 0

    def __init__(self, config, *, dp_rank, dp_world_size, **_):
        super().__init__()
        self.note("build", dp_rank, dp_world_size)
        self.batches = recording.make_loader(Case("titan", "stream", config.workers), dp_rank, dp_world_size)

    def __iter__(self):
        self.note("__iter__")
        return (_micro_batch(batch["ids"]) for _ in range(STEPS) for batch in self.batches)

    def state_dict(self):
        self.note("state_dict")
        return {}

    def load_state_dict(self, state_dict):
        self.note("load_state_dict")

    def close(self):
        self.note("close")


def _micro_batch(ids):
    tokens = ids.repeat(_TOKENS // BATCH)
    return TokenizedTrainingMicrobatch(
        input=tokens,
        labels=tokens + 1,
        positions=torch.arange(_TOKENS),
        padding_mask=torch.zeros(_TOKENS, dtype=torch.bool),
        loss_token_counts=torch.tensor(_TOKENS),
        routing_token_counts=torch.tensor([_TOKENS]),
    )


class Trainer(torchtitan.trainer.Trainer):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(torchtitan.trainer.Trainer.Config):
        pass

    def __init__(self, config):
        super().__init__(config)
        recording.seed_by_rank()
        [model] = self.engine.model_parts
        model.tok_embeddings.register_forward_hook(_note_forward)
        [optimizer] = self.engine.optim.optimizers
        optimizer.register_step_post_hook(lambda *_: RECORDER.note("optimizer.step"))

    def train_step(self, data_iterator):
        RECORDER.note("callback.train_step", self.engine.num_completed_steps)
        self.dataloader.batches.dataset.stage = self.engine.num_completed_steps
        super().train_step(data_iterator)


def _note_forward(module, inputs, output):
    ids = inputs[0].flatten()[:BATCH].tolist()
    RECORDER.note("model.forward", ids, mode=[module.training, torch.is_grad_enabled()])
    output.register_hook(lambda _: RECORDER.note("model.backward", ids))


def make_config(case, is_ported):
    stock = tiny_llama(_TOKENS)
    config = Trainer.Config(
        **{one.name: getattr(stock, one.name) for one in dataclasses.fields(stock) if one.init}
    )
    if not is_ported and not torch.cuda.is_available():
        use_plain_attention(config.model)
    config.dump_folder = str(RECORDER.folder / "dump")
    config.hf_assets_path = str(RECORDER.folder / "tokenizer")
    config.dataloader = Loader.Config(
        workers=case.workers, max_num_documents=stock.dataloader.max_num_documents
    )
    config.training.steps = STEPS
    config.training.num_tokens_per_train_step = _TOKENS * ACCUMULATE * RECORDER.world_size
    config.training.disable_cuda_graphs = True
    config.parallelism.data_parallel_shard_degree = int(os.environ["WORLD_SIZE"])
    config.checkpointer = None
    return config


def train(case, is_ported):
    # Rank 0 would sleep for two seconds at the end.
    torchtitan.trainer.time = SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda seconds: None)
    sys.modules[__name__].recipe = lambda: make_config(case, is_ported)
    sys.argv[1:] = ["--module", __name__, "--config", "recipe"]
    if not is_ported:
        torchtitan.train.main()
        return
    from torchft_plus.titan.__main__ import main

    if status := main([*sys.argv[1:], "--job.config_file", str(RECORDER.folder / "run.toml")]):
        sys.exit(status)
