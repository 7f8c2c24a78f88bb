"""Runs ``torchft_plus.titan`` in a process of its own and writes the trainer's outcome to ``TITAN_RESULT``.

``TITAN_SAVE=1`` saves its parameters beside it, as ``.pt``.
``TITAN_DIE_IN_SYNC=3`` and ``TITAN_DIE_IN_STEP=25`` kill the process when it has posted for the 3rd sync, or when it
begins the 25th step. ``TITAN_READ_S=0.5``: each batch takes that long. ``TITAN_WATCH=file``: see ``step_watcher``. With
torchtitan 0.4, ``TITAN_EMA=1`` adds an EMA, and llama3's debug model is narrow.
``TITAN_MARK_STEP=25`` creates a ``.mark`` file beside the result in the 25th step. ``TITAN_DIE_AFTER`` is a JSON list of
files that ``TITAN_DIE_IN_STEP`` waits for.
``TITAN_LATE_GRADIENT=4``: one parameter has no gradient before that step.
``TITAN_DEFER=1`` or ``0`` sets ``fsdp_defer_gradient_reduction``, and prints each of FSDP2's collectives.
Before torchtitan 0.4, ``TITAN_MASKED=1`` masks all labels, and ``TITAN_DIVISOR=2`` gives the trainer a ``train_step`` that
multiplies the divisor of the loss. ``TITAN_RECORD=parts``: see ``step_recorder``.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.step_meter import StepMeter
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.titan import cpu, versions
from torchft_plus.titan.__main__ import main

VERSION = versions.check_installed()
PER_STEP_BUFFERS = ("tokens_per_expert", "tokens_per_expert_E", "instance_acc", "expert_counts_E")


def stock_trainer() -> Any:
    return importlib.import_module("torchtitan.train").Trainer


def engine_of(trainer: Any) -> Any:
    """Return the object that holds the model: the trainer itself before torchtitan 0.4."""
    return getattr(trainer, "engine", trainer)


def optimizers_of(engine: Any) -> Any:
    return getattr(engine, "optim", engine).optimizers


def wrap_micro_batch(wrapper: Callable[[Any, int, Callable[[], torch.Tensor]], torch.Tensor]) -> None:
    """Call ``wrapper(engine, step, compute)`` in place of torchtitan's forward and backward of a micro-batch."""
    old = VERSION < (0, 4)
    owner = stock_trainer() if old else stock_trainer().engine_cls
    name = "forward_backward_step" if old else "_non_pp_forward_backward_microbatch"
    stock = getattr(owner, name)

    def wrapped(self: Any, **named: Any) -> torch.Tensor:
        return wrapper(self, self.step if old else self.num_completed_steps + 1, lambda: stock(self, **named))

    setattr(owner, name, wrapped)


def die_in_sync(sync: int) -> None:
    """SIGKILL when the pseudo-gradient of that sync is in flight."""
    launch = Manager.launch_step

    def launch_step(self: Manager, weight: float) -> None:
        launch(self, weight)
        if self.current_step() + 1 == sync:
            os.kill(os.getpid(), signal.SIGKILL)

    Manager.launch_step = launch_step


def die_in_step(deadly: int, awaited: list[str]) -> None:
    """SIGKILL in the forward of that step, once the ``awaited`` files exist."""

    def die(engine: Any, step: int, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        if step == deadly:
            deadline = time.monotonic() + 60
            while not all(map(os.path.exists, awaited)):
                assert time.monotonic() < deadline, f"the others did not begin step {step}"
                time.sleep(0.005)
            os.kill(os.getpid(), signal.SIGKILL)
        return compute()

    wrap_micro_batch(die)


def add_dropout() -> None:
    """No debug model has dropout."""

    def with_dropout(engine: Any, step: int, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        norm = engine.model_parts[0].norm
        with norm.register_forward_hook(
            lambda module, inputs, output: torch.nn.functional.dropout(output, 0.2)
        ):
            return compute()

    wrap_micro_batch(with_dropout)


def skip_last_norm(until: int) -> None:
    """The model's last norm gets its first gradient in the step ``until``."""

    def without_norm(engine: Any, step: int, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        norm = engine.model_parts[0].norm
        with norm.register_forward_hook(lambda module, inputs, output: inputs[0] if step < until else output):
            return compute()

    wrap_micro_batch(without_norm)


def mark_step(marked: int, path: Path) -> None:
    """Create the file in the forward of that step."""

    def mark(engine: Any, step: int, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        if step == marked:
            path.touch()
        return compute()

    wrap_micro_batch(mark)


def slow_down(first_step: int) -> None:
    """Give the Manager's speeds a clock by which replica_0 is four times slower from that step on."""
    now_s, stock = [0.0], StepMeter.__init__
    StepMeter.__init__ = lambda self, _: stock(self, lambda: now_s[0])

    def timed(engine: Any, step: int, compute: Callable[[], torch.Tensor]) -> torch.Tensor:
        now_s[0] += 4 if step >= first_step and os.environ["REPLICA_ID"] == "replica_0" else 1
        for thread in threading.enumerate():
            if thread.name == "open":
                thread.join(120)  # Shards then move in a fixed step.
        return compute()

    wrap_micro_batch(timed)


def slow_data(read_s: float) -> None:
    """Make torchtitan's own data slow, and print its batches."""
    if VERSION < (0, 4):
        data = importlib.import_module("torchtitan.hf_datasets.text_datasets").HuggingFaceTextDataset
    else:
        data = importlib.import_module("torchtitan.components.data").GrainDataLoader
    stock = data.__iter__

    def changed(self: Any) -> Any:
        for sample in stock(self):
            time.sleep(read_s)
            print(f"batch {(sample[1] if VERSION < (0, 4) else sample.labels).tolist()}", flush=True)
            yield sample

    data.__iter__ = changed


def mask_labels() -> None:
    stock = stock_trainer().batch_generator

    def masked(self: Any, batches: Any) -> Any:
        return ((inputs, torch.full_like(labels, -100)) for inputs, labels in stock(self, batches))

    stock_trainer().batch_generator = masked


def scale_divisor(factor: int) -> None:
    """Put a user's class between the plugin's and the stock trainer."""

    class Scaling(stock_trainer()):
        def train_step(self, batches: Any) -> None:
            def scaled(global_valid_tokens: Any, **named: Any) -> torch.Tensor:
                return compute(global_valid_tokens=factor * global_valid_tokens, **named)

            compute = self.forward_backward_step
            with replaced(self, forward_backward_step=scaled):
                super().train_step(batches)

    ours = importlib.import_module(f"torchft_plus.titan.v0{VERSION[1]}.trainer").FaultTolerantTrainer
    ours.__bases__ = (ours.__bases__[0], Scaling)


def print_openings() -> None:
    module = importlib.import_module(
        "datasets" if VERSION >= (0, 4) else "torchtitan.hf_datasets.text_datasets"
    )
    stock = module.load_dataset
    module.load_dataset = lambda *given, **named: print("opening a dataset") or stock(*given, **named)


def add_ema() -> None:
    """The tables of a run file do not offer one."""
    from torchtitan.components.optim import EMA

    build = stock_trainer().__init__

    def build_with_ema(self: Any, config: Any) -> None:
        config.optim.ema = EMA.Config(decays=[0.9], half_life_fractions=[0.3])
        build(self, config)

    stock_trainer().__init__ = build_with_ema


def print_fsdp_collectives(defers: bool) -> None:
    """The tables of a run file do not offer the deferral."""
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives as fsdp

    def print_calls(owner: Any, name: str, kind: str) -> None:
        stock = getattr(owner, name)

        def call(*given: Any, **named: Any) -> Any:
            if sys._getframe(1).f_globals is vars(fsdp):
                print(f"FSDP2 calls {kind}", flush=True)
            return stock(*given, **named)

        setattr(owner, name, call)

    print_calls(fsdp.DefaultAllGather, "__call__", "all_gather")
    print_calls(fsdp.DefaultReduceScatter, "__call__", "reduce_scatter")
    print_calls(torch.distributed, "all_reduce", "all_reduce")
    build = stock_trainer().__init__

    def build_with_setting(self: Any, config: Any) -> None:
        config.parallelism.fsdp_defer_gradient_reduction = defers
        build(self, config)

    stock_trainer().__init__ = build_with_setting


def narrow_debug_model() -> None:
    from tiny_llama import narrow_layers, narrow_rest
    from torchtitan.models.llama3 import flavors

    stock, length = flavors.MODEL_FLAVORS["debugmodel"]

    def narrow(*given: Any, **named: Any) -> Any:
        with narrow_layers():
            return narrow_rest(stock(*given, **named))

    flavors.MODEL_FLAVORS["debugmodel"] = (narrow, length)


def add_tiny_flavor() -> None:
    """Give torchtitan 0.4 the llama3 that wrote the checkpoints in tests/compat/fixtures."""
    from torchtitan.models.llama3 import flavors

    def tiny(attn_backend: str, seq_len: int, parallelism: Any) -> Any:
        config = flavors._debugmodel(attn_backend, seq_len=seq_len, parallelism=parallelism)
        rope = flavors.ComplexRoPE.Config(dim=2, max_context_length=seq_len)
        config.layers = flavors._build_llama3_layers(
            n_layers=1, dim=2, n_heads=1, hidden_dim=4, rope=rope, attn_backend=attn_backend, enable_sp=False
        )
        config.dim = config.tok_embeddings.embedding_dim = config.norm.normalized_shape = 2
        config.lm_head.in_features = 2
        config.vocab_size = config.tok_embeddings.num_embeddings = config.lm_head.out_features = 258
        return config

    flavors.MODEL_FLAVORS["tiny"] = (tiny, 64)


def local_parameters(part: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters by name, with the local shard of each DTensor."""
    return {
        name: (parameter.to_local() if hasattr(parameter, "to_local") else parameter).detach()
        for name, parameter in part.named_parameters()
    }


def digest(parts: list[torch.nn.Module]) -> str:
    state = hashlib.sha256()
    for part in parts:
        for name, local in local_parameters(part).items():
            state.update(name.encode() + local.numpy().tobytes())
        for name, buffer in part.named_buffers():
            if not name.endswith(PER_STEP_BUFFERS):
                state.update(local_part(buffer).numpy().tobytes())
    return state.hexdigest()


def write_result_at_close(trainer: Any, path: Path) -> None:
    close = trainer.close

    def write_and_close(self: Any) -> None:
        engine = engine_of(self)
        result = {
            "parameters": digest(engine.model_parts),
            "step": engine.step if VERSION < (0, 4) else engine.num_completed_steps,
            "tokens": engine.ntokens_seen,
            "rates": [group["lr"] for optimizer in optimizers_of(engine) for group in optimizer.param_groups],
            "plugin": hasattr(self, "ft_session"),
        }
        path.write_text(json.dumps(result))
        if os.environ.get("TITAN_SAVE"):
            torch.save(local_parameters(engine.model_parts[0]), path.with_suffix(".pt"))
        close(self)

    trainer.close = write_and_close


if __name__ == "__main__":
    cpu.prepare(VERSION)
    print_openings()
    write_result_at_close(stock_trainer(), Path(os.environ["TITAN_RESULT"]))
    if VERSION >= (0, 4):
        add_tiny_flavor()
        if "FAMILY" not in os.environ:
            narrow_debug_model()
        if "TITAN_EMA" in os.environ:
            add_ema()
        if defers := os.environ.get("TITAN_DEFER"):
            print_fsdp_collectives(defers == "1")
    if "TITAN_MASKED" in os.environ:
        mask_labels()
    if factor := os.environ.get("TITAN_DIVISOR"):
        scale_divisor(int(factor))
    if parts := os.environ.get("TITAN_RECORD"):
        record = Path(os.environ["TITAN_RESULT"]).with_suffix(".steps")
        importlib.import_module("step_recorder").install(stock_trainer(), VERSION, record, parts.split())
    if file := os.environ.get("TITAN_WATCH"):
        importlib.import_module("step_watcher").watch(stock_trainer(), Path(file))
    if read_s := os.environ.get("TITAN_READ_S"):
        slow_data(float(read_s))
    if sync := os.environ.get("TITAN_DIE_IN_SYNC"):
        die_in_sync(int(sync))
    if step := os.environ.get("TITAN_DIE_IN_STEP"):
        die_in_step(int(step), json.loads(os.environ.get("TITAN_DIE_AFTER", "[]")))
    if "TITAN_SEEDS" in os.environ:
        wrap_micro_batch(
            lambda _, __, compute: print("a forward has the seed", torch.initial_seed()) or compute()
        )
    if "TITAN_DROPOUT" in os.environ:
        add_dropout()
    if step := os.environ.get("TITAN_LATE_GRADIENT"):
        skip_last_norm(int(step))
    if step := os.environ.get("TITAN_MARK_STEP"):
        mark_step(int(step), Path(os.environ["TITAN_RESULT"]).with_suffix(".mark"))
    if step := os.environ.get("TITAN_SLOW_FROM"):
        slow_down(int(step))
    sys.exit(main())
