"""Writes a release's DeepSpeed and sharded FSDP2 checkpoints, with the uninterrupted job as the oracle.

    PYTHONPATH=CHECKOUT:$PWD/tests python tests/integrations/stored_sharded.py tests/compat/fixtures/RELEASE

Run it with the newest frameworks: Accelerate 1.11 itself does not restore a sharded optimizer's state.
Each job is one group of two ranks. The paths in PYTHONPATH must be absolute, because the ranks start in another folder.
"""

import json
import os
import sys
from pathlib import Path

import accelerate
import deepspeed
import lightning
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.lightning import FaultTolerantModelParallelStrategy
from torchft_plus.integrations.transformers import Trainer

sys.path.append(str(Path(__file__).parents[1]))  # The ranks do not inherit pytest's search path.

from compat.stored_state import pack
from forked_groups import run
from stored_frameworks import BATCH, EPOCHS, SAVED_STEP, STEPS, Model
from support.accelerate_on_cpus import shard_on_cpus, use_deepspeed_on_cpus

RANKS = 2
SHARDED = "SHARDED_STATE_DICT"
DATA = [{"number": number} for number in range(STEPS // EPOCHS * BATCH * RANKS)]
ARCHIVES = {
    "deepspeed": ("trainer-zero2", "trainer-zero3", "accelerate-zero1", "accelerate-zero3"),
    "fsdp": ("trainer-fsdp", "accelerate-fsdp", "lightning-fsdp"),
}
"""The jobs in each archive, as FRAMEWORK-LAYOUT. ZeRO's stages 1 and 2 have the same format."""


class ShardedModel(Model):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 3)  # The sizes are odd, so that the shards differ or need padding.

    def configure_model(self):
        fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])


def zero_config(layout):
    """Return DeepSpeed's configuration, and make the frameworks accept it without a GPU."""
    use_deepspeed_on_cpus()
    zero = {"stage": int(layout.removeprefix("zero")), "reduce_bucket_size": 500}
    if layout == "zero3":
        zero["stage3_param_persistence_threshold"] = 5  # Only the bias stays whole.
    return {"train_batch_size": "auto", "train_micro_batch_size_per_gpu": "auto", "zero_optimization": zero}


def with_trainer(model, layout, save):
    class SaveOnce(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            control.should_save = save and state.global_step == SAVED_STEP

    if layout == "fsdp":
        shard_on_cpus()
        os.environ["FSDP_STATE_DICT_TYPE"] = SHARDED  # Older versions of transformers read only this.
        config = {"version": 2, "state_dict_type": SHARDED}
        settings = {"use_cpu": True, "fsdp": "full_shard", "fsdp_config": config}
    else:
        settings = {"deepspeed": zero_config(layout)}
    arguments = transformers.TrainingArguments(
        "saved",
        num_train_epochs=EPOCHS,
        per_device_train_batch_size=BATCH,
        learning_rate=0.05,
        optim="adamw_torch",
        disable_tqdm=True,
        dataloader_pin_memory=False,
        **settings,
    )
    trainer = Trainer(model, arguments, train_dataset=DATA, callbacks=[SaveOnce()])
    trainer.train(resume_from_checkpoint=not save)
    record(model, trainer.manager, trainer.state.global_step)


def with_accelerate(model, layout, save):
    if layout == "fsdp":
        shard_on_cpus()
        plugin = accelerate.FullyShardedDataParallelPlugin(fsdp_version=2, state_dict_type=SHARDED)
        accelerator = Accelerator(cpu=True, fsdp_plugin=plugin)
    else:
        accelerator = Accelerator(deepspeed_plugin=accelerate.DeepSpeedPlugin(zero_config(layout)))
    wrapped, optimizer, scheduler, loader = accelerator.prepare(
        model, *model.optimizer_and_scheduler(), DataLoader(DATA, BATCH, shuffle=True)
    )
    if not save:
        accelerator.load_state("saved")
    for _ in loader.epochs(EPOCHS):
        for batch in loader:
            accelerator.backward(wrapped(**batch)["loss"])
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
            if save and accelerator.completed_steps == SAVED_STEP:
                accelerator.save_state("saved")
    record(model, accelerator.manager, accelerator.completed_steps)
    accelerator.end_training()


def with_lightning(model, layout, save):
    saver = ModelCheckpoint(filename="shards", every_n_train_steps=SAVED_STEP)
    saver.dirpath = "saved"  # The constructor would make it absolute.
    strategy = FaultTolerantModelParallelStrategy(
        data_parallel_size=RANKS, tensor_parallel_size=1, save_distributed_checkpoint=True
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy=strategy,
        max_epochs=EPOCHS,
        callbacks=[saver],
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(model, DataLoader(DATA, BATCH, shuffle=True), ckpt_path=None if save else "saved/shards.ckpt")
    record(model, strategy.manager, trainer.global_step)


FRAMEWORKS = {"trainer": with_trainer, "accelerate": with_accelerate, "lightning": with_lightning}


def record(model, manager, steps):
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        whole = [getattr(one, "full_tensor", one.clone)() for one in model.parameters()]
    observed = {
        "steps": steps,
        "batches": manager.batches_committed(),
        "samples": model.samples,
        "weights": torch.cat([one.flatten() for one in whole]).tolist(),
    }
    Path(f"observed-{os.environ['RANK']}.json").write_text(json.dumps(observed))


def train_rank(job, folder, save):
    framework, layout = job.split("-")
    os.chdir(folder)
    lightning.seed_everything(0, verbose=False)
    FRAMEWORKS[framework](ShardedModel(), layout, save)


def train(parent, job, save=False):
    """Train in ``parent / job``, from the start if ``save`` and otherwise from the checkpoint. Return each rank's record."""
    folder = parent / job
    run(folder, "stored_sharded.py", job, groups=1, ranks=RANKS, save=save)
    files = [folder / f"observed-{rank}.json" for rank in range(RANKS)]
    observed = [json.loads(file.read_text()) for file in files]
    for file in (*files, *folder.glob("*.log")):
        file.unlink()
    return observed


def write_checkpoints(jobs):
    expected = {}
    for job in jobs:
        uninterrupted = train(Path.cwd(), job, save=True)
        expected[job] = [one | {"samples": one["samples"][SAVED_STEP * BATCH :]} for one in uninterrupted]
        resumed = train(Path.cwd(), job)
        assert resumed == expected[job], (job, resumed, expected[job])
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    if len(sys.argv) == 3:
        options = json.loads(sys.argv[2])
        train_rank(sys.argv[1], options["folder"], options["save"])
    else:
        for name, archived in ARCHIVES.items():
            pack(Path(sys.argv[1]).resolve() / f"{name}.tar.xz", write_checkpoints, archived)
