"""Runs the recipe in one framework, with or without torchft_plus: ``framework_worker.py FRAMEWORK OPTIONS_AS_JSON``."""

import json
import os
import signal
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import accelerate
import lightning
import torch
import transformers
from accelerate_on_cpus import shard_on_cpus
from framework_recipe import (
    ACCUMULATE,
    BATCH,
    CLIP,
    SEED,
    make_data,
    make_model,
    make_optimizer,
    make_scheduler,
)
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

from torchft_plus.integrations.accelerate import Accelerator
from torchft_plus.integrations.lightning import FaultTolerantModelParallelStrategy, FaultTolerantStrategy
from torchft_plus.integrations.transformers import FaultTolerantMixin, Trainer
from torchft_plus.state.joiner.fsdp import reshard_all


class Probe:
    """Records each step, and injects the faults."""

    def __init__(self, options):
        self.options, self.folder, self.pause_s = options, Path(options["folder"]), 0.02
        self.name = f"{os.environ.get('REPLICA_ID', 'stock')}.{os.environ['RANK']}"
        self.faults = dict(options.get("faults", {}).get(os.environ.get("REPLICA_ID"), []))
        self.seen = None

    def write(self, kind, **fields):
        with (self.folder / f"{kind}.jsonl").open("a") as file:
            file.write(json.dumps({"name": self.name, **fields}) + "\n")

    def training_begins(self, model):
        sharded = [isinstance(one, DTensor) for one in model.parameters()]
        assert any(sharded) == bool(self.options.get("fsdp"))
        if any(self.folder.glob(f"fault-{self.name}-*")):
            (self.folder / "returned").touch()

    def step_ended(self, manager, counter):
        if manager is None or (outcome := manager.last_outcome) is self.seen or outcome.refused:
            return
        # A call on the instance would count as the script's own, and make the guards trust its counter.
        self.seen, step = outcome, type(manager).current_step(manager)
        rank, shards = manager.data_rank(), manager.ranks._shards is not None
        self.write(
            "steps", step=step, counter=counter, rank=rank, contributed=outcome.contributed, shards=shards
        )
        (self.folder / f"committed-{step}").touch()
        if outcome.contributed:
            (self.folder / f"contributed-{step}-{self.name}").touch()
        fault = self.faults.get(step)
        if fault == "away":
            with manager.busy("testing"):
                wait_for(self.folder / f"committed-{step + self.options['absence']}")
        elif fault and not (mark := self.folder / f"fault-{self.name}-{step}").exists():
            # A survivor that has not committed this step yet might repeat it without this group.
            processes = outcome.contributors * int(os.environ["WORLD_SIZE"])
            wait_until(lambda: len(list(self.folder.glob(f"contributed-{step}-*"))) >= processes)
            mark.touch()
            os.kill(os.getpid(), getattr(signal, fault))
        if step == self.options.get(
            "wait_for_return_at"
        ):  # The next checkpoint may replace the one that it loads.
            wait_for(self.folder / "returned")
        # The others slow down more and more until the missing group is back.
        back = outcome.contributors == int(os.environ["NUM_REPLICA_GROUPS"])
        self.pause_s = 0.02 if back else min(5.0, self.pause_s * 1.4)
        if not back and outcome.contributed:
            time.sleep(self.pause_s)

    def finish(self, model, **fields):
        reshard_all()  # After an evaluation, the model holds gathered parameters in the compute dtype.
        weights = {
            name: one.detach().full_tensor() if isinstance(one, DTensor) else one.detach()
            for name, one in model.named_parameters()
        }
        torch.save(weights, self.folder / f"weights-{self.name}.pt")
        self.write("ends", **fields)


def wait_for(path):
    wait_until(path.exists)


def wait_until(condition):
    deadline = time.monotonic() + 100
    while not condition():
        assert time.monotonic() < deadline, condition
        time.sleep(0.02)


def evaluation_metric(step, options):
    """Improves until the step ``best_at``, and then gets worse."""
    return float(abs(step - options.get("best_at", 1000)))


def with_scaler(accelerator):
    """Accelerate creates a scaler only on GPUs."""
    accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
    accelerator.native_amp = False
    accelerator.unscale_gradients = lambda: accelerator.scaler.unscale_(accelerator._optimizers[0].optimizer)


def fsdp_arguments(options):
    """Return the training arguments for ``options["fsdp"]``, which is the checkpoint format: "full" or "sharded"."""
    if not options.get("fsdp"):
        return {}
    shard_on_cpus()
    # Older versions of transformers take the format only from this variable.
    kind = os.environ["FSDP_STATE_DICT_TYPE"] = f"{options['fsdp'].upper()}_STATE_DICT"
    return {
        "fsdp": "full_shard auto_wrap",
        "fsdp_config": {"version": 2, "state_dict_type": kind},
    }


class Tally:
    """A script's own state."""

    def __init__(self):
        self.steps = 0

    def state_dict(self):
        return {"steps": self.steps}

    def load_state_dict(self, state):
        self.steps = state["steps"]


def run_trainer(options, probe):
    class Hooks(transformers.TrainerCallback):
        def on_train_begin(self, args, state, control, **kwargs):
            probe.training_begins(model)

        def on_step_end(self, args, state, control, **kwargs):
            probe.step_ended(getattr(trainer, "manager", None), state.global_step)

    class Curve(transformers.PrinterCallback):
        def on_log(self, args, state, control, logs, **kwargs):
            if "loss" in logs:
                probe.write("curve", step=state.global_step, loss=logs["loss"])

    kind, config = transformers.Trainer if options.get("stock") else Trainer, transformers.TrainingArguments
    model, data, more = make_model(), make_data(True), {}
    held_out = make_data(True, 4, 2)
    if options.get("sft"):
        import datasets
        import peft
        import tokenizers
        import trl

        class SFTTrainer(FaultTolerantMixin, trl.SFTTrainer):
            pass

        kind, config = trl.SFTTrainer if options.get("stock") else SFTTrainer, trl.SFTConfig
        data, held_out = (
            datasets.Dataset.from_list([{key: one.tolist() for key, one in row.items()} for row in rows])
            for rows in (data, held_out)
        )
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(n): n for n in range(32)}, "0"))
        more["processing_class"] = transformers.PreTrainedTokenizerFast(
            tokenizer_object=words, eos_token="0", pad_token="0"
        )
        model = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True))
    optimizers = (optimizer := make_optimizer(model)), make_scheduler(optimizer)
    arguments = config(
        probe.folder / "out",
        use_cpu=True,
        seed=SEED,
        bf16=options.get("bf16", False),
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATE,
        gradient_checkpointing=True,
        max_grad_norm=CLIP,
        num_train_epochs=options["epochs"],
        max_steps=options.get("max_steps", -1),
        logging_steps=1,
        eval_strategy="epoch",
        eval_on_start=True,
        metric_for_best_model="distance",
        greater_is_better=False,
        save_steps=4,
        save_total_limit=2,
        report_to=["tensorboard"] if options.get("tensorboard") else [],
        **fsdp_arguments(options),
    )
    trainer = kind(
        model,
        args=arguments,
        train_dataset=data,
        eval_dataset=held_out,
        optimizers=(None, None) if options.get("fsdp") else optimizers,
        compute_metrics=lambda _: {"distance": evaluation_metric(trainer.state.global_step, options)},
        callbacks=[Hooks(), Curve(), transformers.EarlyStoppingCallback(options.get("patience", 100))],
        **more,
    )
    trainer.optimizer, trainer.lr_scheduler = (
        optimizers  # With FSDP, Trainer does not take them as arguments.
    )
    if options.get("scaler"):
        with_scaler(trainer.accelerator)
    trainer.train(resume_from_checkpoint=options.get("resume"))
    trainer.save_model(probe.folder / "model")
    probe.finish(model, step=trainer.state.global_step, best=trainer.state.best_global_step)


def run_accelerate(options, probe):
    class Curve(accelerate.tracking.GeneralTracker):
        name, requires_logging_directory, tracker = "curve", False, None

        def log(self, values, step):
            probe.write("curve", step=step, **values)

    stock, own_counter, plugin = options.get("stock"), options.get("own_counter"), None
    if fsdp := fsdp_arguments(options):
        plugin = accelerate.FullyShardedDataParallelPlugin(
            fsdp_version=2,
            auto_wrap_policy="transformer_based_wrap",
            state_dict_type=fsdp["fsdp_config"]["state_dict_type"],
        )
    accelerator = (accelerate.Accelerator if stock else Accelerator)(
        cpu=True,
        mixed_precision="bf16" if options.get("bf16") else "no",
        gradient_accumulation_steps=ACCUMULATE,
        dataloader_config=accelerate.DataLoaderConfiguration(use_seedable_sampler=True, data_seed=SEED),
        project_config=accelerate.utils.ProjectConfiguration(str(probe.folder / "out"), None, True, 2),
        log_with=[Curve()],
        fsdp_plugin=plugin,
    )
    if options.get("scaler"):
        with_scaler(accelerator)
    manager = None if stock else accelerator._job.manager
    model = make_model()
    model.gradient_checkpointing_enable()
    optimizer = make_optimizer(model)
    model, optimizer, loader, held_out, scheduler = accelerator.prepare(
        model,
        optimizer,
        DataLoader(make_data(False), BATCH, shuffle=True),
        DataLoader(make_data(False, 4, 2), BATCH),
        make_scheduler(optimizer, accelerator.num_processes),
    )
    accelerator.init_trackers("test")
    tally = Tally()
    if options.get("tally"):
        accelerator.register_for_checkpointing(tally, scheduler)
    torch.manual_seed(accelerator.process_index)
    if options.get("resume"):
        accelerator.load_state()
    probe.training_begins(model)
    step, stop = 0, False
    for _ in loader.epochs(options["epochs"]) if options.get("resume") else range(options["epochs"]):
        model.train()
        for batch in loader:
            with accelerator.accumulate(model):
                loss = model(**batch).loss
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), CLIP)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                step = step + 1 if stock or own_counter else accelerator.completed_steps
                tally.steps += 1
                accelerator.log({"loss": loss.item()}, step=step)
                if step % 4 == 0 and not (stock or own_counter):
                    accelerator.save_state()
                probe.step_ended(manager, step)
                if stop := accelerator.check_trigger() or step == options.get("max_steps"):
                    break
        if stop:
            break
        model.eval()
        with torch.no_grad():
            seen = sum(len(accelerator.gather_for_metrics(model(**batch).logits)) for batch in held_out)
        assert seen == 4
        out_of_patience = step >= options.get("best_at", 1000) + 6 * options.get("patience", 0)
        if out_of_patience and accelerator.is_main_process:
            accelerator.set_trigger()
    weights, model = accelerator.get_state_dict(model), accelerator.unwrap_model(model)
    model.save_pretrained(probe.folder / "model", accelerator.is_main_process, weights)
    probe.finish(model, step=step, tally=tally.steps, noise=torch.rand(()).item())
    accelerator.end_training()


class Module(lightning.LightningModule):
    def __init__(self, options):
        super().__init__()
        self.options = options
        self.model = make_model().train()
        self.model.gradient_checkpointing_enable()

    def configure_model(self):
        if self.options.get("fsdp"):
            for part in (*self.model.transformer.h, self.model):
                fully_shard(part, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        loss = self.model(**batch).loss
        self.log("loss", loss)
        return loss

    def validation_step(self, batch):
        self.model(**batch)
        self.log("distance", evaluation_metric(self.global_step, self.options), batch_size=BATCH)

    def configure_optimizers(self):
        optimizer = make_optimizer(self)
        return [optimizer], [{"scheduler": make_scheduler(optimizer), "interval": "step"}]


def run_lightning(options, probe):
    class Logger(CSVLogger):
        def log_metrics(self, metrics, step=None):
            super().log_metrics(metrics, step)
            if "loss" in metrics and trainer.is_global_zero:
                probe.write("curve", step=step + 1, loss=metrics["loss"])

    class After(lightning.Callback):
        def on_train_start(self, *_):
            probe.training_begins(module)

        def on_train_batch_end(self, trainer, *_):
            if not trainer.fit_loop._should_accumulate():
                probe.step_ended(getattr(trainer.strategy, "manager", None), trainer.global_step)

    lightning.seed_everything(SEED)
    module = Module(options)
    best = ModelCheckpoint(probe.folder / "out", monitor="distance", save_last=False)
    last = ModelCheckpoint(probe.folder / "out", "step{step}", every_n_train_steps=4, save_last=True)
    precision = {"precision": "bf16-mixed"} if options.get("bf16") else {}
    if options.get("scaler"):
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=5)
        plugin = lightning.pytorch.plugins.MixedPrecision("16-mixed", "cpu", scaler)
        plugin.forward_context = nullcontext
        precision = {"plugins": [plugin]}
    ranks, strategy = (
        int(os.environ["WORLD_SIZE"]),
        "ddp" if options.get("stock") else FaultTolerantStrategy(),
    )
    if fsdp := options.get("fsdp"):
        strategy = FaultTolerantModelParallelStrategy(
            data_parallel_size=ranks, tensor_parallel_size=1, save_distributed_checkpoint=fsdp == "sharded"
        )
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy=strategy,
        max_epochs=options["epochs"],
        max_steps=options.get("max_steps", -1),
        accumulate_grad_batches=ACCUMULATE,
        gradient_clip_val=CLIP,
        log_every_n_steps=1,
        logger=Logger(probe.folder / "logs"),
        callbacks=[After(), best, last, EarlyStopping("distance", patience=options.get("patience", 100))],
        **precision,
    )
    trainer.fit(
        module,
        DataLoader(make_data(False), BATCH, shuffle=True),
        DataLoader(make_data(False, 4, 2), BATCH),
        ckpt_path="last" if options.get("resume") else None,
    )
    trainer.save_checkpoint(probe.folder / "model.ckpt")
    probe.finish(
        module.model, step=trainer.global_step, best=int(Path(best.best_model_path).stem.split("=")[-1])
    )


if __name__ == "__main__":
    chosen = json.loads(sys.argv[2])
    globals()[f"run_{sys.argv[1]}"](chosen, Probe(chosen))
