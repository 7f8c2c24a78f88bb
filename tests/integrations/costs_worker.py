"""Jobs that count their work: ``costs_worker.py JOB OPTIONS``. With the option ``stock`` they do not use this package."""

import functools
import importlib
import json
import os
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

OPTIONS = json.loads(sys.argv[2])
FOLDER, IS_STOCK = Path(OPTIONS["folder"]), OPTIONS.get("stock", False)
GROUP, RANK = os.environ.get("REPLICA_ID", "stock"), int(os.environ["RANK"])
LIFE = len(list(FOLDER.glob(f"fault-{GROUP}.0-*")))
WORK = Counter()


def work():
    """Return ``WORK`` without naming it, because a forward that changes a global counts as collecting a metric."""
    return globals()["WORK"]


def note(kind, **fields):
    if RANK == 0:
        with (FOLDER / f"{kind}.jsonl").open("a") as file:
            file.write(json.dumps({"group": GROUP, "life": LIFE, **fields}) + "\n")


def die(group):
    if group == GROUP and not LIFE:
        if RANK == 0:
            (FOLDER / f"fault-{GROUP}.0-1").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def await_file(path):
    end_s = time.monotonic() + 30
    while not (IS_STOCK or path.exists()) and time.monotonic() < end_s:
        time.sleep(0.05)


def make_trainer(model, data, callback, held_out=None, shares=None, split=True, **settings):
    if IS_STOCK:
        kind = transformers.Trainer
    else:
        from torchft_plus.integrations.transformers import Trainer

        kind = functools.partial(Trainer, share_evaluation=shares, split_turns=split)
    quiet = {"use_cpu": True, "save_strategy": "no", "disable_tqdm": True, "report_to": []}
    arguments = transformers.TrainingArguments(str(FOLDER / "output"), **quiet | settings)
    return kind(model, arguments, train_dataset=data, eval_dataset=held_out, callbacks=[callback])


def fit(module, loader, **settings):
    import lightning as L

    if IS_STOCK:
        strategy = "ddp"
    else:
        from torchft_plus.integrations.lightning import FaultTolerantStrategy

        strategy = FaultTolerantStrategy(split_turns=True)
    place = {"accelerator": "cpu", "strategy": strategy, "devices": int(os.environ["WORLD_SIZE"])}
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    L.Trainer(**place, **quiet, **settings).fit(module, loader)


class Regressor(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(2, 1)
        self.seen = []

    def forward(self, x, labels):
        work()["trained" if self.training else "evaluated"] += 1
        if not self.training:
            # Only the last part of the set has such rows.
            self.seen += labels[x[:, 0] > 1].tolist() if OPTIONS.get("collects") else []
            time.sleep(0.02)
            if work()["evaluations"] == 1 and work()["evaluated"] == 2:
                die("replica_2")
                await_file(FOLDER / "fault-replica_2.0-1")  # Otherwise this group might take its part first.
        return {"loss": (self.layer(x)[:, 0] - labels).square().mean()}


def row(number):
    return {"x": [number % 7 / 7, number % 11 / 11], "labels": number % 5 / 5}


def rows(shards):
    return (row(1000 * shard + number) for shard in shards for number in range(OPTIONS["rows"]))


def tokenize(sample):
    WORK["rows"] += 1
    return sample


def failures():
    """replica_1 dies late in a shuffled stream, and replica_2 within the second evaluation, which is the last."""
    if GROUP == "replica_2" and LIFE:
        return
    import datasets

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            outcome = None if IS_STOCK else trainer.manager.last_outcome
            groups = outcome and outcome.contributors
            note(
                "steps",
                step=state.global_step,
                groups=groups,
                rows=WORK.pop("rows", 0),
                trained=WORK.pop("trained", 0),
            )
            if state.global_step == OPTIONS["kill"]:
                die("replica_1")
            if outcome and groups < OPTIONS["groups"] and state.global_step < 2 * args.eval_steps:
                time.sleep(0.4)

        def on_evaluate(self, args, state, control, metrics, **_):
            note(
                "evaluations",
                step=state.global_step,
                loss=metrics["eval_loss"],
                batches=WORK.pop("evaluated", 0),
                seen=sorted(trainer.model.seen),
            )
            trainer.model.seen.clear()
            WORK["evaluations"] += 1

    stream = datasets.IterableDataset.from_generator(
        rows, gen_kwargs={"shards": list(range(OPTIONS["shards"]))}
    )
    trainer = make_trainer(
        Regressor(),
        stream.shuffle(seed=1, buffer_size=16).map(tokenize),
        Watch(),
        [
            row(number) | ({"x": [2.0, 0.0]} if 100 <= number < 104 else {})
            for number in range(OPTIONS["held_out"])
        ],
        shares=None if OPTIONS.get("collects") else True,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        adam_epsilon=0.05,
        max_steps=OPTIONS["steps"],
        eval_strategy="steps",
        eval_steps=OPTIONS["steps"] // 2,
        accelerator_config={"dispatch_batches": True},
    )
    trainer.train()
    trainer.evaluate()
    torch.save(trainer.model.state_dict(), FOLDER / f"weights-{GROUP}-{RANK}.pt")


# --- an absent group ---

ABSENCE_STEPS, ACCUMULATE = 30, 4


def absence_step_ended(step, manager, logged):
    """replica_1 dies after step 3, and returns after step 8."""
    outcome = manager and manager.last_outcome
    groups = outcome and outcome.contributors
    note("steps", step=step, groups=groups, trained=WORK.pop("trained", 0), logged=logged)
    if step == 3:
        die("replica_1")
    if step == 8:
        (FOLDER / "may-return").touch()
    if outcome and groups < 3 and step >= 8:
        time.sleep(0.25 * (step - 6))  # On a busy machine, DeepSpeed takes many seconds to start.


def absence_data():
    if LIFE:
        await_file(FOLDER / "may-return")
    return [{name: torch.tensor(value) for name, value in row(number).items()} for number in range(480)]


def zero_absence():
    from support.accelerate_on_cpus import use_deepspeed_on_cpus

    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            absence_step_ended(state.global_step, None if IS_STOCK else trainer.manager, {})

    use_deepspeed_on_cpus()
    zero = {"stage": 2, "reduce_bucket_size": 500}
    sizes = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_accumulation_steps")
    trainer = make_trainer(
        Regressor(),
        absence_data(),
        Watch(),
        use_cpu=False,
        deepspeed={"zero_optimization": zero, **dict.fromkeys(sizes, "auto")},
        per_device_train_batch_size=2,
        gradient_accumulation_steps=ACCUMULATE,
        learning_rate=0.01,
        adam_epsilon=0.05,
        max_steps=ABSENCE_STEPS,
    )
    trainer.train()
    with importlib.import_module("deepspeed").zero.GatheredParameters(trainer.model.parameters()):
        torch.save(trainer.model.state_dict(), FOLDER / f"weights-{GROUP}-{RANK}.pt")


def late_hook():
    """A library's model, whose accumulations two groups share, gets a hook that depends on a batch's place in one."""

    class AddsHook(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            note("steps", step=state.global_step, trained=WORK.pop("hooked", 0))
            if state.global_step == 2:
                model.lm_head.register_forward_hook(scale_by_place)
            if state.global_step == 3:
                die("replica_2")

    def scale_by_place(module, inputs, output):
        WORK["hooked"] += 1
        return output * (1 + (WORK["hooked"] - 1) % ACCUMULATE)

    if LIFE:
        return
    model = llama(layers=1)
    settings = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": ACCUMULATE, "max_steps": 6}
    make_trainer(model, texts(), AddsHook(), split=None, optim="sgd", learning_rate=0.1, **settings).train()
    torch.save(model.state_dict(), FOLDER / f"weights-{GROUP}-{RANK}.pt")


def lightning_absence():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regressor()

        def on_after_batch_transfer(self, batch, _):
            batch["x"] *= 2
            return batch

        def training_step(self, batch, index):
            loss = self.model(**batch)["loss"]
            self.log("own", loss, on_step=True, on_epoch=True)
            self.log("all", loss, on_step=True, on_epoch=True, sync_dist=True)
            self.log("most", loss, on_step=False, on_epoch=True, sync_dist=True, reduce_fx="max")
            return {"loss": loss, "index": index}

        def on_train_batch_end(self, outputs, batch, index):
            assert outputs["index"] == index
            if (index + 1) % ACCUMULATE == 0:
                logged = {name: float(value) for name, value in self.trainer.callback_metrics.items()}
                absence_step_ended(self.global_step, getattr(self.trainer.strategy, "manager", None), logged)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), 0.01, eps=0.05)

    module = Module()
    fit(module, DataLoader(absence_data(), 2), max_steps=ABSENCE_STEPS, accumulate_grad_batches=ACCUMULATE)
    torch.save(module.state_dict(), FOLDER / f"weights-{GROUP}-{RANK}.pt")


# --- the calls of a step ---

STEPS, COUNTED = 13, range(10, 13)
"""The first steps, and those whose number is a power of two, have further checks."""


def llama(layers=32):
    """It has the 291 tensors of Llama 3 8B, but only the host's work counts."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(num_hidden_layers=layers, **sizes))


def texts():
    return [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(64, (100, 8))]


def count_calls(step):
    def count(frame, event, argument):
        WORK[step] += event in ("call", "c_call")

    sys.setprofile(count if step in COUNTED else None)
    if step == COUNTED.stop:
        note("calls", calls=[WORK[counted] for counted in COUNTED])


def trainer():
    class Watch(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            count_calls(state.global_step)

    settings = {"per_device_train_batch_size": 1, "max_steps": STEPS, "ddp_find_unused_parameters": False}
    make_trainer(llama(), texts(), Watch(), **settings).train()


def accelerate():
    if IS_STOCK:
        from accelerate import Accelerator
    else:
        from torchft_plus.integrations.accelerate import Accelerator
    accelerator, model = Accelerator(cpu=True), llama()
    model, optimizer, loader = accelerator.prepare(
        model, torch.optim.AdamW(model.parameters()), DataLoader(texts())
    )
    steps = ([batch] for batch in loader) if IS_STOCK else loader.steps()
    for done, step in zip(range(1, STEPS + 1), steps, strict=False):
        for batch in step:
            accelerator.backward(model(**batch).loss)
        optimizer.step()
        optimizer.zero_grad()
        count_calls(done)
    accelerator.end_training()


def lightning():
    import lightning as L

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = llama().train()

        def training_step(self, batch):
            return self.model(**batch).loss

        def on_train_batch_end(self, *_):
            count_calls(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    fit(Module(), DataLoader(texts()), max_steps=STEPS)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    sys.stdout.flush()
    if IS_STOCK:  # torch's DDP can hang while the interpreter exits.
        os._exit(0)
