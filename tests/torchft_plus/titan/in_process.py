"""The real trainer of torchtitan 0.4 or 0.5 with a real Manager in the test's process, on a model that takes milliseconds."""

from __future__ import annotations

import contextlib
import functools
import gc
import hashlib
import importlib
import signal
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from support.event_logs import events_in
from support.fork_server import hide_heap
from torch.utils._pytree import tree_leaves

from lighthouse.server.threaded import LighthouseServer
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.titan import versions
from torchft_plus.titan.adapters import complete, load_adapter
from torchft_plus.titan.config import read
from torchft_plus.titan.training import sources

TOKENS = 16
"""The size of a micro-batch."""
CONSTANT = "--fault_tolerance.batch=constant"
ELASTIC = "--fault_tolerance.batch=elastic"
WAIT = "--fault_tolerance.batch=wait"
DILOCO = "--fault_tolerance.semi_sync_method=diloco --fault_tolerance.sync_steps=2"
STOCK = "--fault_tolerance.enable=false"
EMA = "--optim.ema.decays=0.9"


def micro_batches(count):
    return f"--training.num_tokens_per_train_step={count * TOKENS}"


def saving(interval, folder="checkpoint"):
    return f"--checkpointer.interval={interval} --checkpointer.folder={folder} --checkpointer.last_save_model_only=false"


def saved_steps():
    return sorted(int(path.parent.name[5:]) for path in Path("dump/checkpoint").glob("step-*/.metadata"))


def recipe():
    """Every step of the first twenty has another learning rate, whatever the length of the run."""
    from tiny_llama import tiny_llama
    from torchtitan.components import data
    from torchtitan.components.data.text_datasets import TextProcessor

    from torchft_plus.titan.v04.installed import TITAN

    config = tiny_llama(TOKENS)
    source = data.IndexedJsonlSource.Config(patterns=("assets/text/data.json",))
    dataset = data.SingleDatasetConfig(source=source, processor=TextProcessor.Config())
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(dataset=dataset)
    # By default each loader starts 16 threads, which tokenize 500 texts ahead.
    config.dataloader.read_options = type(config.dataloader.read_options)(
        num_threads=0, prefetch_buffer_size=0
    )
    config.hf_assets_path = "assets/tokenizer"
    config.dump_folder = "dump"
    config.optim.lr_scheduler.total_steps = 20
    config.optim.lr_scheduler.warmup_steps = 0
    config.optim.lr_scheduler.decay_ratio = 1.0
    TITAN.set_value(config, "training.mixed_precision_param", "float32")
    return config


def digest(tensors):
    return hashlib.sha256(
        b"".join(local_part(one.detach()).double().numpy().tobytes() for one in tensors)
    ).hexdigest()[:12]


@dataclass(frozen=True)
class State:
    """What a step may change, read from torchtitan's own objects."""

    step: int
    tokens: int
    rate: float
    weights: str
    moments: str
    ema: str


@dataclass
class Attempt:
    """One attempt at a step. A call of ``train_step`` has several if some are refused."""

    before: State
    after: State | None = None
    batches: list[str] = field(default_factory=list)
    """The digests of the batches that were computed."""
    outcome: object = None


class Group:
    """A trainer of one rank, and what it has done.

    ``faults`` maps the number of an attempt, from 1, to a function that gets this object after each of its backwards.
    """

    def __init__(self, trainer):
        self.trainer, self.engine = trainer, trainer.engine
        self.faults = {}
        self.after_attempt = lambda: None
        self.attempts: list[Attempt] = []
        self.logged: list[dict] = []
        self.is_closed = False
        trainer.metrics_processor.logged = self.logged
        self._train_step, trainer.train_step = trainer.train_step, self._attempt
        self._backward = self.engine._non_pp_forward_backward_microbatch
        self.engine._non_pp_forward_backward_microbatch = self._micro_batch
        if hasattr(trainer, "ft_session"):
            step = trainer.ft_session.trainer_step
            self._start_again, step._start_again = step._start_again, self._next_attempt

    @property
    def manager(self):
        return self.trainer.manager

    @property
    def parameters(self):
        return list(self.engine.model_parts[0].parameters())

    @property
    def weights(self):
        return torch.cat([local_part(one.detach()).flatten() for one in self.parameters])

    @property
    def batches(self):
        return [batch for attempt in self.attempts for batch in attempt.batches]

    @property
    def state(self):
        optim = self.engine.optim
        optimizers = list(optim.optimizers)
        states = [optimizer.state.get(one, {}) for optimizer in optimizers for one in self.parameters]
        moments = [state["exp_avg"] for state in states if "exp_avg" in state]
        averages = filter(torch.is_tensor, optim.ema.state_dict().values() if optim.ema else ())
        return State(
            self.engine.num_completed_steps,
            self.engine.ntokens_seen,
            float(optimizers[0].param_groups[0]["lr"]),
            digest(self.parameters),
            digest(moments),
            digest(averages),
        )

    def stop_recording(self):
        self.trainer.train_step = self._train_step
        self.engine._non_pp_forward_backward_microbatch = self._backward

    def curve(self, name):
        return [row.get(name) for row in self.logged]

    def events(self, kind):
        found = events_in(Path(f"events/{self.manager.replica_id()}.0.jsonl"))
        return [event for event in found if event["kind"] == kind]

    def reservations(self):
        return [event["code"] for event in self.events("warning") if event.get("reservation")]

    def train(self, faults=None):
        self.faults = faults or self.faults
        try:
            self.trainer.train()
        finally:
            self.close()
        return self

    def close(self):
        if not self.is_closed:
            self.is_closed = True
            self.trainer.close()

    def _attempt(self, batches):
        self.attempts.append(Attempt(self.state))
        self._train_step(batches)
        self._end_attempt()

    def _next_attempt(self):
        self._end_attempt()
        self.attempts.append(Attempt(self.state))
        self._start_again()

    def _end_attempt(self):
        attempt = self.attempts[-1]
        attempt.after = self.state
        attempt.outcome = self.manager.last_outcome if hasattr(self.trainer, "ft_session") else None
        self.after_attempt()

    def _micro_batch(self, **named):
        loss = self._backward(**named)
        self.attempts[-1].batches.append(digest(tree_leaves(named["labels"])))
        fault = self.faults.get(len(self.attempts))
        return loss * ((fault and fault(self)) or 1)


def not_finite(group):
    for parameter in group.parameters:
        parameter.grad.mul_(torch.inf)
    return torch.inf


def refuse(group):
    """The Manager answers this attempt as if the other groups had gone on without it, and starts the next one over."""
    manager = group.manager

    def finish_step(*_, **__):
        del manager.finish_step
        group.engine.optim.zero_grad()
        job_of(manager).status.last_outcome = StepOutcome(manager.last_commit(), refused=True)
        return manager.last_outcome

    manager.finish_step = finish_step


def sigterm(group):
    group.manager._on_sigterm(signal.SIGTERM, None)


def accepting(code):
    return f"--fault_tolerance.accept_differences=['{code}']"


def stopped(group):
    """Train a group that a difference from the stock job must stop, and return the reason."""
    (end,) = group.train().events("gave_up")
    return end["reason"]


def with_peer(group, **scalars):
    """Make the steps of a lone group look as if a second group had contributed ``scalars``."""
    group.engine.load_checkpoint()
    finish = group.manager.finish_step

    def finish_with_peer(*given, **named):
        outcome = finish(*given, **named)
        sums = {name: value + scalars.get(name, value) for name, value in outcome.scalars.items()}
        return replace(outcome, contributors=2, scalars=sums)

    group.manager.finish_step = finish_with_peer
    return group


@functools.cache
def _adapter():
    adapter = load_adapter(versions.check_installed())
    importlib.import_module("tiny_llama")
    hide_heap()  # Each Manager would search all that torchtitan imports.
    return adapter


class Job:
    """Builds groups in the working directory, and undoes what torchtitan does to its process."""

    def __init__(self, monkeypatch, backend="gloo"):
        self._version = versions.check_installed()
        self._adapter = _adapter()
        self._stack = contextlib.ExitStack()
        self._jobs = 0
        stock = importlib.import_module("torchtitan.trainer")
        monkeypatch.setattr(
            stock, "time", SimpleNamespace(perf_counter=time.perf_counter, sleep=lambda _: None)
        )
        self._record_logs(monkeypatch, stock.MetricsProcessor)
        # torchtitan counts the auxiliary losses of every model in its process, and a stock trainer logs them all.
        importlib.import_module("torchtitan.models.common.aux_loss").AuxLoss._group_counts.clear()
        for name, value in {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "MASTER_PORT": "0"}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
        monkeypatch.setenv("TORCHFT_PLUS_EVENTS", "events")
        monkeypatch.setenv("PYTHONHASHSEED", "0")  # torchtitan sets it.
        lighthouse = LighthouseServer(bind="127.0.0.1:0", min_replicas=1, expected_replicas=1)
        self.address = self._stack.enter_context(lighthouse).address()
        self._stack.callback(gc.enable)
        for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGHUP):  # A Manager takes these.
            self._stack.callback(signal.signal, number, signal.getsignal(number))
        self._stack.callback(sources.forget)
        self._stack.enter_context(torch.random.fork_rng())
        dist.init_process_group(backend, store=dist.HashStore(), rank=0, world_size=1)
        self._stack.callback(lambda: dist.is_initialized() and dist.destroy_process_group())

    def _record_logs(self, monkeypatch, kind):
        name = "log_async" if hasattr(kind, "log_async") else "log"
        stock = getattr(kind, name)

        def log(processor, step, loss, largest, norm, **named):
            row = {"step": step, "loss": float(loss), "largest": float(largest), "norm": float(norm)}
            row |= {"computed": processor.ntokens_since_last_log, **named["extra_metrics"]}
            getattr(processor, "logged", []).append(row)
            stock(processor, step, loss, largest, norm, **named)

        monkeypatch.setattr(kind, name, log)

    def arguments(self, steps, *flags, groups=1, joins=False, digest_every=1):
        """Unless the group ``joins`` the last job, it begins a new one, with a new event log."""
        if not joins:
            self._jobs += 1
            for file in Path("events").glob("*"):
                file.unlink()
        own = f"enable=true group_size={groups} job_id=job{self._jobs} timeout_ms=60000"
        if digest_every is not None:
            own += f" digest_every={digest_every}"
        words = ["--module", "in_process", "--config", "recipe", f"--training.steps={steps}"]
        return [*words, *(f"--fault_tolerance.{one}" for one in own.split()), *" ".join(flags).split()]

    def build(self, steps, *flags, replica=0, change=lambda made: None, **named):
        """``change`` gets the recipe's result."""
        environment = {"TORCHFT_LIGHTHOUSE": self.address, "REPLICA_ID": str(replica)}
        config = complete(read(self.arguments(steps, *flags, **named), environment), self._version)
        change(config.made)
        group = Group(self._adapter.settings(config).build())
        self._stack.callback(group.close)
        return group

    def train(self, steps, *flags, faults=None, **named):
        return self.build(steps, *flags, **named).train(faults)

    def close(self):
        self._stack.close()
