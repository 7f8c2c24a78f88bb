"""``torchft_plus.titan`` with small models, and with the scenario of every row, which is driven by events and not by
time.

replica_1 dies after a backward when both groups have contributed to three steps. Its next incarnation gets the state
only after it has recorded some steps, and its ranks get it at different steps. The run ends a few steps after it
contributes again.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch
from matrix_rows import REPLAYED_STEPS

from torchft_plus.core.manager.control.system import SYSTEM
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.state.joiner.catch_up import LEAST_STEPS, CatchUp
from torchft_plus.titan import versions
from torchft_plus.titan.__main__ import main
from torchft_plus.titan.adapters import load_adapter
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.training.trainer_step import TrainerStep

load_adapter(versions.check_installed())
v04: Any = importlib.import_module("matrix_v04")  # Importing torchtitan needs the adapter's patches.
COUNTS = ("required_bias_histogram", "_cumulative_expert_counts", "tokens_per_expert")
"""Prefixes of the buffers that count routed tokens. The first that a model has is the one that balances it."""


def shrink(model: str, layers: int) -> None:
    module = importlib.import_module(f"torchtitan.models.{model}.flavors")
    small = {"n_layers": layers, "hidden_dim": 64, "moe_hidden_dim": 32, "num_experts": 8, "top_k": 2}
    small |= {"dense_hidden_dim": 64, "kv_lora_rank": 32, "qk_nope_head_dim": 8, "v_head_dim": 8}

    def build_small(build: Any, **named: Any) -> Any:
        return build(**{key: small.get(key, value) for key, value in named.items()})

    for name, build in list(vars(module).items()):
        if name.startswith("_build_") and name.endswith("_layers") and "mtp" not in name:
            setattr(module, name, functools.partial(build_small, build))


def buffers(session: Any, prefix: str) -> list[torch.Tensor]:
    named = (pair for part in session.port.model_parts for pair in part.named_buffers())
    return [local_part(buffer) for name, buffer in named if name.rpartition(".")[2].startswith(prefix)]


class Plot:
    """The scenario for one incarnation of one rank."""

    def __init__(self) -> None:
        self.folder = Path(os.environ["MATRIX_FOLDER"])
        self.rank, self.replica = int(os.environ["RANK"]), os.environ["REPLICA_ID"]
        self.victim = self.replica == "replica_1"
        self.returned = self.victim and (self.folder / "died").exists()
        self.contributions = self.behind = 0
        self.may_arrive = threading.Event()
        self.outcome: Any = None
        self.sent: list[tuple[torch.Tensor, torch.Tensor]] = []

    def after_backward(self, engine: Any, loss: torch.Tensor) -> torch.Tensor:
        if self.victim and not self.returned and self.contributions >= 3:
            (self.folder / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if os.environ["MATRIX_NAN"] and engine.ft_session.step in ((1, 3) if self.victim else (1,)):
            next(engine.model_parts[0].parameters()).grad.mul_(torch.nan)
            return loss * torch.nan
        return loss

    def vote(self, ours: Any, step: Any) -> None:
        """Record each commit of gradients, with the counts that the balancing of experts reads."""
        ours(step)
        session = step._port._session
        outcome = session.manager.last_outcome
        if outcome is self.outcome or not outcome.applied or session.manager.windowed:
            return
        counts = next((found for prefix in COUNTS if (found := buffers(session, prefix))), [])
        biases = buffers(session, "expert_bias")
        line = {
            "contributors": outcome.contributors,
            "shares": outcome.micro_batches or outcome.contributors,
            "computed": not outcome.catching_up,
            "routed": sum(float(one.sum()) for one in counts),
            "bias": sum(float(one.abs().sum()) for one in biases) if biases else None,
        }
        with (self.folder / f"{self.replica}.{self.rank}.steps").open("a") as file:
            print(json.dumps(line), file=file)

    def step(self, ours: Any, session: Any) -> None:
        port, manager = session.port, session.manager
        if manager.windowed or not self.returned:
            self.may_arrive.set()
        self.sent.clear()
        # Digests would not show that all groups clip, clear and audit FSDP's gathered copies instead of the shards.
        stepped = {
            id(one)
            for optimizer in port.optimizers
            for group in optimizer.param_groups
            for one in group["params"]
        }
        assert {
            id(one) for part in port.model_parts for one in part.parameters() if one.requires_grad
        } <= stepped
        ours(session)
        if session.step > 5:  # A group that saved or validated just before the end would miss the end.
            if port._checkpointer is not None:
                port._checkpointer.interval = 1 << 30
            if hasattr(port._trainer, "validator"):
                port._trainer.validator.should_validate = lambda step: False
        if (outcome := manager.last_outcome) is not self.outcome:
            self.outcome = outcome
            self.contributions += outcome.applied and outcome.contributors == 2
            self.behind += outcome.applied and outcome.catching_up
        if self.behind >= REPLAYED_STEPS + self.rank:
            self.may_arrive.set()
        if self.returned and self.contributions and self.rank == 0:
            # No step commits without this rank, so all read the end in time. It takes two more commits to log a digest,
            # because a group that has returned takes none at its first commit, and logs each at the following one.
            self.end_at(session.step + 2 * session._mode.steps_per_commit)
        if (end := self.folder / "end").is_symlink():
            port.total_steps = int(os.readlink(end))
        elif not self.victim and (self.folder / "died").exists():
            time.sleep(0.2)  # This leaves the cores to the group that starts; nothing depends on it.

    def end_at(self, step: int) -> None:
        with contextlib.suppress(FileExistsError):
            (self.folder / "end").symlink_to(str(step))

    def pack(self, ours: Any, reducer: Any, bucket: Any) -> list[torch.Tensor | None]:
        gradients = ours(reducer, bucket)
        self.sent += [(one, one.clone()) for one in gradients if one is not None]
        return gradients

    def post(self, ours: Any, reducer: Any, communicator: Any) -> Any:
        """Digests would not show that all groups send gradients which are not final."""
        posted = ours(reducer, communicator)
        if not (posted.stale or os.environ["MATRIX_NAN"]):
            assert all(torch.equal(*pair) for pair in self.sent), "a gradient changed after it was sent"
        self.sent.clear()
        return posted

    def record(self, ours: Any, catch_up: Any, *arguments: Any, **named: Any) -> None:
        """Note if a rank leaves a long queue to the replay for which the other groups wait."""
        ours(catch_up, *arguments, **named)
        if catch_up.recorded_steps > LEAST_STEPS and catch_up.nearly_in_sync:
            (self.folder / "lock_step").touch()

    def fetch(self, stock: Any, *arguments: Any, **named: Any) -> Any:
        report = stock(*arguments, **named)
        assert self.may_arrive.wait(200), "no steps were committed while this group was behind"
        return report


def train(arguments: list[str]) -> int:
    def wrap(owner: Any, name: str, wrapper: Any) -> None:
        inner = getattr(owner, name)
        setattr(owner, name, lambda *given, **named: wrapper(inner, *given, **named))

    shrink(os.environ["MATRIX_MODEL"], int(os.environ["MATRIX_LAYERS"]))
    plot = Plot()
    wrap(TrainerStep, "_commit", plot.vote)
    wrap(Session, "train_step", plot.step)
    wrap(GradientReducer, "_gradients", plot.pack)
    wrap(GradientReducer, "post", plot.post)
    wrap(CatchUp, "record", plot.record)
    wrap(SYSTEM, "fetch_state", plot.fetch)
    v04.watch(plot, wrap)
    try:
        return main(arguments)
    finally:
        plot.end_at(1)  # If the end is not set, the row has failed, and the other group need not continue.


if __name__ == "__main__":
    sys.exit(train(sys.argv[1:]))
