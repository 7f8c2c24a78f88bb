"""Notes for ``verify`` what a trainer is set to and what it reads, in the same way in our runs and in the stock job."""

from __future__ import annotations

import functools
import json
import os
import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
import xxhash

from torchft_plus.process.verify_orders import (
    SAMPLES,
    SETTINGS,
    TOTAL_STEPS,
    VARIABLE,
    Marks,
    stock_group_size,
)

_OF_ONE_PROCESS = ("_dir", "run_name", "local_rank", "token", "disable_tqdm", "resume_from_checkpoint")
"""The endings of Trainer's arguments that rightly differ between two runs or two processes."""


class _Framework(NamedTuple):
    """How to ask a framework's trainer."""

    steps_done: Callable[[Any], int]
    settings: Callable[[Any], dict[str, object]]
    stop_after_step: Callable[[Any], None]


def patch(module: Any) -> None:
    """Patch ``transformers.trainer``, or ``trainer.trainer`` of either package of Lightning."""
    if module.__name__ == "transformers.trainer":
        _watch_trainer(module.Trainer)
        return
    _watch_lightning(sys.modules[module.Strategy.__module__]._ForwardRedirection)
    if stock_group_size():
        _use_all_ranks(module._AcceleratorConnector)


def _watch_trainer(owner: Any) -> None:
    stock = owner.training_step
    framework = _Framework(lambda trainer: trainer.state.global_step, _of_trainer, _stop_trainer)

    @functools.wraps(stock)
    def training_step(self: Any, model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        with _noting(framework, self, inputs):
            return stock(self, model, inputs, *args, **kwargs)

    owner.training_step = training_step


def _watch_lightning(owner: Any) -> None:
    stock = owner.__call__
    framework = _Framework(lambda trainer: trainer.global_step, _of_lightning, _stop_lightning)

    def call(self: Any, wrapper: Any, module: Any, method: str, *args: Any, **kwargs: Any) -> Any:
        with _noting(framework, module.trainer, args[0]) if method == "training_step" else nullcontext():
            return stock(self, wrapper, module, method, *args, **kwargs)

    owner.__call__ = call


@contextmanager
def _noting(framework: _Framework, trainer: Any, batch: object) -> Generator[None]:
    marks = Marks(Path(os.environ[VARIABLE]))
    step = framework.steps_done(trainer) + 1
    if os.environ.get("RANK") == "0" and not marks.has(SETTINGS):
        marks.put(SETTINGS, framework.settings(trainer))
    if stock_group_size() and 0 < marks.orders().last_step <= step:
        framework.stop_after_step(trainer)
    digest, generators = _digest(batch), _generators()
    yield
    with (marks.folder / f"{SAMPLES}{os.getpid()}").open("a") as file:
        print(json.dumps([step, digest, generators != _generators()]), file=file)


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


def _of_trainer(trainer: Any) -> dict[str, object]:
    named = {
        name: value
        for name, value in vars(trainer.args).items()
        if isinstance(value, int | float | str)
        and not (name.startswith("_") or name.endswith(_OF_ONE_PROCESS))
    }
    return named | {TOTAL_STEPS: trainer.state.max_steps}


def _stop_trainer(trainer: Any) -> None:
    import transformers

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            control.should_training_stop = True

    trainer.add_callback(Stop)


def _of_lightning(trainer: Any) -> dict[str, object]:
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
            kwargs |= {"devices": int(os.environ["WORLD_SIZE"]), "num_nodes": 1}
        initialize(self, *args, **kwargs)

    connector.__init__ = on_all_ranks
