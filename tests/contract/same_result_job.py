"""Runs ``train(probe)`` of ``same_result_FRAMEWORK.py``: under torchrun as the stock job, and under the launcher as its port.

The first argument is a JSON object of options. A stock job imports nothing of torchft_plus that changes the framework.
"""

import importlib
import json
import os
import signal
import sys
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parent))  # With --run-path, torchrun does not.


class Probe:
    """What a framework's script tells the test. In the stock job, the faults and the records of steps do nothing."""

    def __init__(self):
        self.options = json.loads(sys.argv[1])
        self.folder, self.is_stock = Path(self.options["folder"]), "REPLICA_ID" not in os.environ
        self._disturbance = None
        if self.options.get("float64"):
            torch.set_default_dtype(torch.float64)

    def training_begins(self, get_manager):
        if not self.is_stock:
            from same_result_port import Disturbance

            self._disturbance = Disturbance(self, get_manager())

    def in_batch(self):
        """Call between the forward and the backward of every training batch."""
        if self._disturbance:
            self._disturbance.in_batch()

    def after_step(self):
        if self._disturbance:
            self._disturbance.after_step()

    def before_save(self, step):
        """Call before the save of ``step``. The writer dies there once if that is ``options["dies_before_save"]``."""
        if step != self.options.get("dies_before_save") or (self.folder / "died").exists():
            return
        if (self._disturbance.group, os.environ["RANK"]) == (0, "0"):
            (self.folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def after_training(self):
        if self._disturbance:
            self._disturbance.after_training()

    def finish(self, model, **numbers):
        """Save the model, and numbers or lists of numbers that must equal the stock job's. Call on every rank."""
        state = {name.removeprefix("module."): one for name, one in model.state_dict().items()}
        state = {name: getattr(one, "full_tensor", one.clone)() for name, one in state.items()}
        state |= {name: torch.tensor(one, dtype=torch.float64) for name, one in numbers.items()}
        if os.environ["RANK"] == "0":
            name = "result.pt" if self.is_stock else f"result-{self._disturbance.group}.pt"
            torch.save(state, self.folder / name)


if __name__ == "__main__":
    probe = Probe()
    if probe.is_stock:
        # The group must outlive torch's DDP. As its last owner, DDP would hold the GIL while it joins gloo's
        # threads, and deadlock if one of them still needs the GIL to free the last all-reduce.
        torch.distributed.destroy_process_group = lambda group=None: None
    importlib.import_module(f"same_result_{probe.options['framework']}").train(probe)
    probe.after_training()
