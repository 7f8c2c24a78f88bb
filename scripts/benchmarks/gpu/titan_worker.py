"""One rank of TorchTitan, with the arguments system and run file. It imports, and begins at the first command."""

from __future__ import annotations

import importlib
import socket
import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from benchmarks.gpu.blocks import blocks
from benchmarks.gpu.jobs import is_titan_02
from benchmarks.harness.channel import Channel
from torchft_plus.titan import cpu, versions


def _entry_point(system: str) -> Callable[[], object]:
    """Import the system's trainer, and return the function that runs it with ``sys.argv``."""
    version = versions.check_installed()
    if system == "torchft":
        socket.gethostname = lambda: "localhost"  # torchft's servers announce this name.
    cpu.prepare(version)
    if system == "torchft":
        from torchtitan.experiments.ft.train import FTTrainer, main

        return partial(main, FTTrainer)
    if system == "stock" and is_titan_02():
        from torchtitan.train import Trainer, main

        return partial(main, Trainer)
    # A newer torchtitan reads no TOML. Without fault tolerance, the plugin translates it for the stock trainer.
    from torchft_plus.titan.__main__ import main
    from torchft_plus.titan.adapters import load_adapter

    load_adapter(version)
    return main


def _pause_between_steps(channel: Channel) -> None:
    trainer = importlib.import_module("torchtitan.train" if is_titan_02() else "torchtitan.trainer").Trainer
    stock = trainer.should_continue_training
    turns: Iterator[None] | None = None

    def should_continue_training(self: Any) -> bool:
        nonlocal turns
        if turns is None:
            turns = blocks(channel, getattr(self, "engine", self).model_parts[0])
        next(turns)
        return stock(self)

    trainer.should_continue_training = should_continue_training


if __name__ == "__main__":
    _channel = Channel()
    _system, _file = sys.argv[1:]
    sys.argv[1:] = ["--job.config_file", _file]  # torchtitan 0.2 reads these when it is imported.
    _train = _entry_point(_system)
    importlib.import_module("benchmarks.gpu.sizes")
    _pause_between_steps(_channel)
    _channel.send(is_imported=True)
    _channel.receive()
    sys.exit(_train())
