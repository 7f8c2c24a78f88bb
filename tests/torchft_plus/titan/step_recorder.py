"""A user's trainer, engine and optimizer that record each value of a step that they can read, and assign those they can.

The batch grows, the labels are masked by the data, and the optimizer leaves out one update. ``parts`` names the
overrides besides ``train_step``: "batches" looks at them there, and "engine" wraps ``forward_backward``.
"""

import importlib
import json
import sys
import time
import zlib
from dataclasses import replace
from pathlib import Path

import torch
import torch.distributed as dist

SKIPPED_STEP = 5


def accumulation_in(step):
    """The config asks for 2."""
    return (2, 1, 1, 3, 3, 2, 4)[min(step, 7) - 1]


def over_ranks(value, operation=dist.ReduceOp.SUM):
    total = torch.as_tensor(value).detach().double().sum().clone()
    dist.all_reduce(total, operation)
    return float(total)


def masked(labels):
    labels = labels.clone()
    labels.view(-1)[3 + int(labels.sum()) % 20 :] = -100
    return labels


def crc(labels):
    return zlib.crc32(labels.cpu().numpy().tobytes())


def wait_for_return(trainer, folder, step):
    """After a death, leave the other group the time to start again, and to take some steps."""
    if hasattr(trainer, "ft_session") and (folder / "returning").exists() and step > 3:
        deadline = time.monotonic() + 200
        while not (folder / "returned").exists() and time.monotonic() < deadline:
            time.sleep(0.05)
        if trainer.manager.num_participants() < 2:
            time.sleep(0.5)


def install(stock, version, path: Path, parts):
    row = {}
    is_new = version >= (0, 4)

    def note(name, value):
        row.setdefault(name, []).append(value)

    def looking(batches):
        for batch in batches:
            note("batches", crc(batch.labels if is_new else batch[1]))
            yield batch

    def train_step(trainer, batches, run):
        engine = trainer.engine if is_new else trainer
        step = engine.num_completed_steps + 1 if is_new else trainer.step
        row.clear()
        if step == 1:
            note("configured", trainer.gradient_accumulation_steps)
        trainer.gradient_accumulation_steps = accumulation_in(step)
        run(looking(batches) if "batches" in parts else batches)
        note("accumulation", trainer.gradient_accumulation_steps)
        note("tokens_seen", over_ranks(engine.ntokens_seen))
        if is_new:
            note("engine_loss", over_ranks(engine.loss))
            note("engine_accumulation", engine.num_accumulation_steps)
        with path.open("a") as file:
            print(json.dumps({"step": step, **row}), file=file)
        wait_for_return(trainer, path.parent, step)

    def built():
        if (path.parent / "returning").exists():
            (path.parent / "returned").touch()

    (install_new if is_new else install_old)(stock, version, train_step, built, note, parts)


def install_new(stock, version, train_step, built, note, parts):
    from torchtitan.components.loss import ChunkedLossWrapper
    from torchtitan.components.optim import Optim

    class Skipping(Optim):
        def step(self, loss, *, current_step):
            note("optim_loss", over_ranks(loss))
            if current_step != SKIPPED_STEP:
                return super().step(loss, current_step=current_step)
            self.lr_schedulers.step()
            return torch.full((), 7.0)

    class Updating(stock.engine_cls):
        def optim_step(self):
            norm = super().optim_step()
            note("norm", float(norm))
            return norm

    class Wrapping(Updating):
        def forward_backward(self, **named):
            note("engine_batches", [crc(one.labels) for group in named["microbatch_groups"] for one in group])
            for name in ("global_loss_token_counts", "global_routing_token_counts"):
                note(name, named[name].tolist())
            result = super().forward_backward(**named)
            metrics = [one for group in result.loss_metrics for one in group]
            note("loss", over_ranks(result.loss))
            note("metrics", len(metrics))
            note("mean_metric", over_ranks(sum(one["label/mean"] for one in metrics)))
            note("max_metric", over_ranks(max(one["label/max"] for one in metrics), dist.ReduceOp.MAX))
            note("gradient", float(self.model_parts[0].norm.weight.grad.full_tensor().abs().sum()))
            return result

    class Recording(stock):
        engine_cls = Wrapping if "engine" in parts else Updating

        def __init__(self, config):
            super().__init__(config)
            # With other groups than the checkpoint's, the number is only known after the load.
            assert "resumed" in parts or self.gradient_accumulation_steps == accumulation_in(1)
            built()

        def microbatch_generator(self, loader):
            for batch in super().microbatch_generator(loader):
                labels = masked(batch.labels)
                yield replace(batch, labels=labels, loss_token_counts=(labels >= 0).sum())

        def train_step(self, batches):
            train_step(self, batches, super().train_step)

    def with_metrics(
        loss, pred, labels, global_loss_token_counts, stock=ChunkedLossWrapper.__call__, **named
    ):
        value, metrics = stock(loss, pred, labels, global_loss_token_counts, **named)
        mean = labels.clamp(min=0).sum() / global_loss_token_counts
        return value, metrics | {"label/mean": mean.float(), "label/max": labels.max().float()}

    ChunkedLossWrapper.__call__ = with_metrics
    Optim.Config._owner = Skipping
    stock.Config._owner = Recording


def install_old(stock, version, train_step, built, note, parts):
    """These versions have no engine. The loss is what ``forward_backward_step`` returns to ``train_step``."""
    from torchtitan.distributed import utils

    def recording_step(trainer, batches, run=stock.train_step):
        def forward_backward_step(**named):
            losses.append(compute(**named))
            return losses[-1]

        def run_and_note(batches):
            trainer.forward_backward_step = forward_backward_step
            run(trainer, batches)
            del trainer.forward_backward_step
            note("loss", over_ranks(sum(map(float, losses))))

        losses, compute = [], trainer.forward_backward_step
        train_step(trainer, batches, run_and_note)

    def batch_generator(trainer, loader, run=stock.batch_generator):
        return ((inputs, masked(labels)) for inputs, labels in run(trainer, loader))

    def clip(*given, run=utils.clip_grad_norm_, **named):
        if version == (0, 2):  # Its DDP averages the gradients, which its FSDP and all later versions sum.
            for parameter in given[0]:
                parameter.grad.mul_(dist.get_world_size())
        norm = run(*given, **named)
        note("norm", float(norm))
        return norm

    def train(trainer, run=stock.train):
        built()
        run(trainer)

    utils.clip_grad_norm_ = clip
    stock.batch_generator, stock.train = batch_generator, train
    if "--fault_tolerance.enable=false" in sys.argv:
        stock.train_step = recording_step
        return
    ours = importlib.import_module(f"torchft_plus.titan.v0{version[1]}.trainer").FaultTolerantTrainer
    ours.__bases__ = (
        ours.__bases__[0],
        type("Recording", (stock,), {"__module__": __name__, "train_step": recording_step}),
    )
