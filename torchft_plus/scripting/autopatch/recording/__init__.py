"""Notes what a job trains on and computes, with the same code in our job and in the stock job (docs/verify.md)."""

from __future__ import annotations

from typing import Any

from torchft_plus.core.process import gloo_workers
from torchft_plus.scripting.autopatch.recording import loops, trainers
from torchft_plus.scripting.autopatch.recording.recorder import Recorder

_recorder = Recorder()


def patch(module: Any) -> None:
    """Patch one of the modules that ``sitecustomize`` watches for the recorder."""
    match module.__name__:
        case "torch":
            loops.watch_torch(_recorder)
            gloo_workers.await_idle_at_exit()  # An abort would count as a failure of the stock job.
        case "torchft_plus.core.manager.manager":
            loops.watch_manager(_recorder, module.Manager)
        case "torchft_plus.core.reduce.accumulation_sums":
            loops.watch_accumulations(_recorder, module.AccumulationSums)
        case "transformers.trainer":
            trainers.watch_trainer(_recorder, module.Trainer)
        case name if name.startswith("torchtitan."):
            trainers.watch_titan(_recorder, module)
        case _:
            trainers.watch_lightning(_recorder, module)
