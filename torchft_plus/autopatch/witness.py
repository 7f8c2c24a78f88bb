"""Notes for ``verify`` what a trainer is set to and what it reads, in the same way in our runs and in the stock job.

In the stock job of a rehearsal, it times the first steps instead, and then ends the process before anything is saved.
"""

from __future__ import annotations

import functools
import json
import os
import sys
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import torch
import xxhash
from torch.distributed import TCPStore

from torchft_plus.device.usage import peak_usage
from torchft_plus.process.verify_orders import (
    SAMPLES,
    SETTINGS,
    STOCK_MEMORY,
    STOCK_STEPS,
    TOTAL_STEPS,
    VARIABLE,
    Marks,
    is_verifying,
    stock_group_size,
)

_OF_ONE_PROCESS = ("_dir", "run_name", "local_rank", "token", "disable_tqdm", "resume_from_checkpoint")
"""The endings of Trainer's arguments that rightly differ between two runs or two processes."""
_TIMED_STEPS = 10
_timed_steps: set[int] = set()


class _Framework(NamedTuple):
    """How to ask a framework's trainer."""

    steps_done: Callable[[Any], int]
    settings: Callable[[Any], Mapping[str, object]]
    stop_after_step: Callable[[Any], None]
    stop_saving: Callable[[Any], None]
    """Turns off the checkpoints, and ends the process if training stops early, because a final save would follow."""


def patch(module: Any) -> None:
    """Patch the module of a trainer of transformers, TorchTitan, or either package of Lightning."""
    if module.__name__.startswith("torchtitan."):
        _watch_titan(module)
        return
    if module.__name__ == "transformers.trainer":
        _watch_trainer(module.Trainer)
        return
    _watch_lightning(module.Strategy)
    if stock_group_size():
        _use_all_ranks(module._AcceleratorConnector)


def _watch_trainer(owner: Any) -> None:
    stock = owner.training_step
    framework = _Framework(
        lambda trainer: trainer.state.global_step,
        _of_trainer,
        _stop_trainer,
        lambda trainer: vars(trainer).update(_save_checkpoint=_skip, _finalize_training=_end_process),
    )

    @functools.wraps(stock)
    def training_step(self: Any, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        with _watching(framework, self, [inputs]):
            return stock(self, model, inputs, *args, **kwargs)

    owner.training_step = training_step


def _watch_lightning(strategy: Any) -> None:
    owner = sys.modules[strategy.__module__]._ForwardRedirection
    stock = owner.__call__
    framework = _Framework(
        lambda trainer: trainer.global_step,
        _of_lightning,
        _stop_lightning,
        lambda trainer: vars(trainer.strategy).update(
            save_checkpoint=_skip, remove_checkpoint=_skip, on_train_end=_end_process
        ),
    )

    def call(self: Any, wrapper: Any, module: Any, method: str, *args: Any, **kwargs: Any) -> Any:
        with _watching(framework, module.trainer, args[:1]) if method == "training_step" else nullcontext():
            return stock(self, wrapper, module, method, *args, **kwargs)

    def on_train_batch_start(self: Any, *_: Any, **__: Any) -> None:
        _time_step(framework, self.lightning_module.trainer)

    if is_verifying():
        owner.__call__ = call
    else:  # With a single device nothing is redirected, and the job would run to its end.
        strategy.on_train_batch_start = on_train_batch_start


def _watch_titan(module: Any) -> None:
    """Wrap the forward and backward of 0.4's engine, or of an earlier version's trainer. Labels identify a batch."""
    has_engine = module.__name__ == "torchtitan.training_engine"
    owner = module.TrainingEngine if has_engine else getattr(module, "Trainer", None)
    name = "forward_backward" if has_engine else "forward_backward_step"
    if getattr(owner, "__module__", "") != module.__name__ or not hasattr(owner, name):
        return
    stock = getattr(owner, name)
    framework = _Framework(
        lambda trainer: trainer.num_completed_steps if has_engine else trainer.step - 1,
        lambda trainer: {TOTAL_STEPS: _training_of(trainer).steps},
        lambda trainer: setattr(_training_of(trainer), "steps", framework.steps_done(trainer) + 1),
        lambda trainer: setattr(trainer.checkpointer or SimpleNamespace(), "save", _skip),
    )

    @functools.wraps(stock)
    def forward_backward(self: Any, **named: Any) -> Any:
        if has_engine:
            labels = [batch.labels for group in named["microbatch_groups"] for batch in group]
        else:
            labels = list(_tensors(named["labels"]))
        with _watching(framework, self, labels):
            return stock(self, **named)

    setattr(owner, name, forward_backward)


def _training_of(trainer: Any) -> Any:
    return (getattr(trainer, "job_config", None) or trainer.config).training


def _skip(*_: Any, **__: Any) -> None:
    pass


def _end_process(*_: Any, **__: Any) -> None:
    os._exit(0)


def _watching(framework: _Framework, trainer: Any, batches: Sequence[object]) -> AbstractContextManager[None]:
    if is_verifying():
        return _noting(framework, trainer, batches)
    _time_step(framework, trainer)
    return nullcontext()


def _time_step(framework: _Framework, trainer: Any) -> None:
    step = framework.steps_done(trainer) + 1
    if step in _timed_steps:
        return
    _timed_steps.add(step)
    framework.stop_saving(trainer)
    if os.environ["RANK"] == "0":
        _store().append(STOCK_STEPS, f"{time.monotonic()} ")
        _store().set(STOCK_MEMORY, json.dumps(peak_usage()))
    if len(_timed_steps) > _TIMED_STEPS or step == framework.settings(trainer)[TOTAL_STEPS]:
        _end_process()


@functools.cache
def _store() -> Any:
    return TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))


@contextmanager
def _noting(framework: _Framework, trainer: Any, batches: Sequence[object]) -> Generator[None]:
    marks = Marks(Path(os.environ[VARIABLE]))
    step = framework.steps_done(trainer) + 1
    if os.environ.get("RANK") == "0" and not marks.has(SETTINGS):
        marks.put(SETTINGS, framework.settings(trainer))
    if stock_group_size() and 0 < marks.orders().last_step <= step:
        framework.stop_after_step(trainer)
    digests, generators = list(map(_digest, batches)), _generators()
    yield
    has_drawn = generators != _generators()
    with (marks.folder / f"{SAMPLES}{os.getpid()}").open("a") as file:
        file.writelines(json.dumps([step, digest, has_drawn]) + "\n" for digest in digests)


def _digest(batch: object) -> str:
    digest = xxhash.xxh3_64()
    for tensor in _tensors(batch):
        flat = tensor.detach().to_dense().cpu().contiguous().reshape(-1)
        digest.update(flat.view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()


def _tensors(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, Mapping):
        for _, item in sorted(cast("Mapping[object, object]", value).items(), key=lambda pair: str(pair[0])):
            yield from _tensors(item)
    elif isinstance(value, list | tuple):
        for item in cast("list[object]", value):
            yield from _tensors(item)


def _generators() -> list[str]:
    on_gpu = [torch.cuda.get_rng_state()] if torch.cuda.is_initialized() else []
    return [_digest(state) for state in (torch.get_rng_state(), *on_gpu)]


def _of_trainer(trainer: Any) -> Mapping[str, object]:
    named = {
        name: value
        for name, value in vars(trainer.args).items()
        if isinstance(value, int | float | str)
        and not (name.startswith("_") or name.endswith(_OF_ONE_PROCESS))
    }
    return named | {TOTAL_STEPS: trainer.state.max_steps}


def _stop_trainer(trainer: Any) -> None:
    callback: Any = sys.modules["transformers"].TrainerCallback

    class Stop(callback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            control.should_training_stop = True

    trainer.add_callback(Stop)


def _of_lightning(trainer: Any) -> Mapping[str, object]:
    names = ("accumulate_grad_batches", "max_epochs", "max_steps", "gradient_clip_val")
    rates = [
        group.get("initial_lr", group.get("lr", 0))
        for one in trainer.optimizers
        for group in one.param_groups
    ]
    return {name: getattr(trainer, name) for name in names} | {
        TOTAL_STEPS: trainer.estimated_stepping_batches,
        "learning rates": list(map(float, rates)),
    }


def _stop_lightning(trainer: Any) -> None:
    trainer.fit_loop.epoch_loop.max_steps = trainer.global_step + 1


def _use_all_ranks(connector: Any) -> None:
    """The script's ``devices`` describe one group, but the stock job has the ranks of all."""
    initialize = connector.__init__

    @functools.wraps(initialize)
    def on_all_ranks(self: Any, *args: Any, **kwargs: Any) -> None:
        if kwargs.get("devices", "auto") in ("auto", -1, "-1", stock_group_size()):
            per_host = int(os.environ["LOCAL_WORLD_SIZE"])
            kwargs |= {"devices": per_host, "num_nodes": int(os.environ["WORLD_SIZE"]) // per_host}
        initialize(self, *args, **kwargs)

    connector.__init__ = on_all_ranks
