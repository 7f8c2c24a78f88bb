"""``code_around_trainer.py FRAMEWORK FOLDER``: what training tools do around their trainer. All of it is right under DDP.

Under the launcher each group is killed once, so the last writer has never seen the first one's folder. The evaluation loss
only rises, so the best model is the first that was saved.
"""

import json
import os
import signal
import sys
import time
import uuid
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

framework, root = sys.argv[1], Path(sys.argv[2])
group, rank = os.environ.get("REPLICA_ID"), int(os.environ["RANK"])
notes = root.parent / f"{root.name}-notes"
notes.mkdir(exist_ok=True)
STEPS, ROWS = 24, 192
KILLS = {"replica_0": 5, "replica_1": 16}
is_restarted = (notes / f"{group}-died").exists()


def wait_for(name):
    deadline = time.monotonic() + 400
    while not (notes / name).exists() and time.monotonic() < deadline:
        time.sleep(0.05)


def disturb(step):
    if group is None:
        return
    other = next(name for name in KILLS if name != group)
    if step == KILLS[group] and rank == 0 and not is_restarted:
        (notes / f"{group}-died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if step == KILLS[other] + 2:
        wait_for(f"{other}-back")
    if step > KILLS[other]:
        time.sleep(0.6)


def new_folder():
    name = [uuid.uuid4().hex]
    dist.broadcast_object_list(name)
    return root / name[0]


def rows_in(file):
    """Write the file slowly unless it exists. A process that does not wait reads a part of it."""
    if not file.exists():
        with file.open("w", buffering=1) as lines:
            for row in torch.randn(ROWS, 4, generator=torch.Generator().manual_seed(1)):
                print(row.tolist(), file=lines)
                time.sleep(0.005)
    return torch.tensor([json.loads(line) for line in file.read_text().splitlines()])


def with_labels(rows, sign):
    return [{"x": row, "labels": sign * row.sum(0, keepdim=True)} for row in rows]


def with_trainer(net):
    import accelerate
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net = net

        def forward(self, x, labels):
            return {"loss": (self.net(x) - labels).square().mean(), "logits": self.net(x)}

    class OwnLog(transformers.TrainerCallback):
        def on_init_end(self, args, state, control, **_):
            if group == "replica_1":
                wait_for("begun")
            if args.should_save:
                (root / "steps").unlink(missing_ok=True)

        def on_train_begin(self, args, state, control, **_):
            if state.is_world_process_zero:
                (root / "steps").write_text("begun\n")
                (notes / "begun").touch()
            if is_restarted:
                (notes / f"{group}-back").touch()

        def on_step_begin(self, args, state, control, **_):
            disturb(state.global_step)

        def on_step_end(self, args, state, control, **_):
            if args.should_save:
                with (root / "steps").open("a") as file:
                    print(state.global_step, file=file)

    class Linking(transformers.Trainer):
        def _save_checkpoint(self, *args, **kwargs):
            super()._save_checkpoint(*args, **kwargs)
            saved = Path(self.args.output_dir, f"checkpoint-{self.state.global_step}")
            if self.args.should_save and saved.is_dir():
                (saved / "extra.json").write_text("1")
                saved.with_name("newest").unlink(missing_ok=True)
                saved.with_name("newest").symlink_to(saved.name)

    dist.init_process_group("gloo")
    arguments = transformers.TrainingArguments(
        new_folder(),
        use_cpu=True,
        max_steps=STEPS,
        per_device_train_batch_size=2,
        learning_rate=0.01,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        save_total_limit=2,
        load_best_model_at_end=True,
    )
    with arguments.main_process_first(local=False):
        train = rows_in(root / "train.jsonl")
    with accelerate.PartialState().local_main_process_first():
        held_out = with_labels(rows_in(root / "held_out.jsonl"), -1)
    assert len(train) == len(held_out) == ROWS
    trainer = Linking(
        Model(),
        arguments,
        train_dataset=with_labels(train, 1),
        eval_dataset=held_out[:16],
        callbacks=[OwnLog],
    )
    trainer.train()
    trainer.save_model()
    second = transformers.Trainer(trainer.model, transformers.TrainingArguments(notes, use_cpu=True))
    predictions = torch.tensor(second.predict(held_out).predictions)
    if second.is_world_process_zero():
        with (root / "predictions.pt").open("xb") as file:
            torch.save(predictions, file)


def with_lightning(net):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def on_fit_start(self):
            if is_restarted:
                (notes / f"{group}-back").touch()

        def training_step(self, batch):
            disturb(self.global_step)
            return (self.net(batch["x"]) - batch["labels"]).square().mean()

        def validation_step(self, batch):
            self.log("held_out", (self.net(batch["x"]) - batch["labels"]).square().mean(), sync_dist=True)

        def predict_step(self, batch):
            return self.net(batch["x"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.01)

    rows = torch.randn(ROWS, 4)
    held_out = DataLoader(with_labels(rows[:16], -1), batch_size=2)
    options = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False, "default_root_dir": notes}
    lightning.Trainer(devices=1, **options).predict(Module(), held_out)
    saver = lightning.pytorch.callbacks.ModelCheckpoint(
        root / uuid.uuid4().hex, "best", "held_out", save_last=True
    )
    trainer = lightning.Trainer(
        devices=int(os.environ["WORLD_SIZE"]),
        max_steps=STEPS,
        val_check_interval=4,
        callbacks=[saver],
        **options,
    )
    trainer.fit(Module(), DataLoader(with_labels(rows, 1), batch_size=2), held_out)
    if trainer.is_global_zero:
        best = Module.load_from_checkpoint(saver.best_model_path)
        predictions = torch.cat(lightning.Trainer(devices=1, **options).predict(best, held_out))
        torch.save(predictions, root / "predictions.pt")


root.mkdir(exist_ok=True)
torch.manual_seed(0)
{"trainer": with_trainer, "lightning": with_lightning}[framework](nn.Linear(4, 1))
