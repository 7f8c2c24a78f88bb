"""Records one real step of the installed torchtitan: the order of its events, and the tensors that it changes."""

from __future__ import annotations

import collections
import importlib
import itertools
import json
import types
from pathlib import Path

import torch

from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.titan.stock.port import StockPort
from torchft_plus.titan.training.session import Session

WATCHED_STEP = 2
OPAQUE = (type, types.ModuleType, types.FunctionType, str)


def tensors_of(trainer):
    """Return every tensor that the trainer's own objects hold, by the shortest path to it."""
    found, seen, queue = {}, set(), collections.deque([("", trainer)])
    while queue:
        path, value = queue.popleft()
        if id(value) in seen or isinstance(value, OPAQUE):
            continue
        seen.add(id(value))
        if isinstance(value, torch.Tensor):
            local = local_part(value.detach())
            if not local.is_meta and local.untyped_storage().size():
                found[path] = local
        elif isinstance(value, dict):
            items = enumerate(list(value.items()))
            queue += [(f"{path}.{key if isinstance(key, str) else at}", one) for at, (key, one) in items]
        elif isinstance(value, list | tuple):
            queue += [(f"{path}.{at}", one) for at, one in enumerate(value)]
        elif not isinstance(value, Session | StockPort) and not path.endswith("dataloader"):
            queue += [(f"{path}.{name}", one) for name, one in list(getattr(value, "__dict__", {}).items())]
    return found


def watch(trainer_class, result: Path) -> None:
    """Write what happens from the start of ``WATCHED_STEP`` to the start of the next step into ``result``."""
    events, before = [], {}

    def note(owner, name, event):
        stock = getattr(owner, name)
        setattr(owner, name, lambda *given, **named: (events.append(event), stock(*given, **named))[1])

    def start(trainer):
        engine = getattr(trainer, "engine", trainer)
        model = engine.model_parts[0]
        model.register_forward_pre_hook(lambda *_: events.append("forward"))
        model.tok_embeddings.weight.register_post_accumulate_grad_hook(lambda _: events.append("backward"))
        optim = getattr(engine, "optim", engine)
        next(iter(optim.optimizers)).register_step_post_hook(lambda *_: events.append("optimizer"))
        note(Manager, "start_step", "quorum")
        note(Manager, "finish_step", "vote")
        note(importlib.import_module("torchtitan.distributed.utils"), "clip_grad_norm_", "clip")
        note(type(optim.lr_schedulers.schedulers[0]), "step", "schedule")
        if hasattr(trainer.metrics_processor, "loggers"):  # Since 0.5.
            logger = types.SimpleNamespace(log=lambda *_: events.append("log"), close=lambda: None)
            trainer.metrics_processor.loggers.append(logger)
        else:
            note(trainer.metrics_processor.logger, "log", "log")
        note(torch.distributed.checkpoint, "save", "checkpoint")
        if hasattr(engine, "optim"):
            note(engine.optim.ema, "_update", "ema")
        before.update({path: one.clone() for path, one in tensors_of(trainer).items()})

    def finish(trainer):
        changed = {
            path: one
            for path, one in tensors_of(trainer).items()
            if path not in before or not torch.equal(one, before[path])
        }
        order = [event for event, _ in itertools.groupby(events)]
        missing = trainer.manager.state.missing(changed.items())
        result.write_text(json.dumps({"order": order, "changed": list(changed), "unregistered": missing}))

    proceed, calls = trainer_class.should_continue_training, itertools.count(1)

    def should_continue_training(trainer):
        {WATCHED_STEP: start, WATCHED_STEP + 1: finish}.get(next(calls), id)(trainer)
        return proceed(trainer)

    trainer_class.should_continue_training = should_continue_training
